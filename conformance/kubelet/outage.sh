# shellcheck shell=bash disable=SC2154 # `run` sets the shared variables.
# The stage that restarts kubeadm's control plane while the bucket does not respond.

# status_is NODE FILTER: the member's status satisfies the jq filter.
status_is() {
  local status
  status="$(on "$1" netsy status --json --endpoints https://127.0.0.1:2379 "${etcd_tls[@]}")" &&
    jq -c '{cluster, nodes}' <<<"$status" && jq -e "$2" <<<"$status"
}

elects_without_bucket() { within 120 status_is "$1" '.cluster.elects_without_bucket and ([.nodes[] | select(.voter)] | length == 3)'; }

revision() { ctl cp1 get key -w json | jq -e .header.revision; }

# backlog_is_older SECONDS: the Primary has an entry of that age which is not uploaded.
backlog_is_older() {
  local primary
  primary="$(leader)" && on "$primary" curl --fail --silent --show-error --max-time 20 http://127.0.0.1:2381/metrics |
    awk -v age="$1" '$1 == "netsy_primary_chunk_buffer_age_seconds" { print; found = $2 > age } END { exit !found }'
}

begin_outage() { bucket pause && writes cp1 outage && within 120 backlog_is_older 10; }

kill_control_plane() {
  local member apiserver
  member="$(member_pid "$1")" && apiserver="$(on "$1" pgrep -x kube-apiserver)" && on "$1" kill -KILL "$member" "$apiserver" &&
    within 120 on "$1" test ! -e "/proc/$member" -a ! -e "/proc/$apiserver"
}

# The kubelet waits up to five minutes before it restarts a container that has exited several times.
api_is_ready() { within 400 api "$1" get --raw /readyz; }

rolling_restart() { each kill_member TERM && each api_is_ready; }

pause_member() {
  local pid
  pid="$(member_pid "$1")" && on "$1" kill -STOP "$pid"
}

# Pausing the members first keeps the kubelet from restarting one while another still serves.
all_restart() { together pause_member && together kill_control_plane && each api_is_ready; }

writes_after_restart() { writes "$1" "restarted-$1"; }

# Kubelets and the scheduler reconnect with a backoff of up to a minute, which kubeadm's health check does not wait for.
starts_pod() {
  kube run "outage-$1" --image="$registry/pause:3.10.1" \
    --overrides="{\"spec\": {\"nodeSelector\": {\"kubernetes.io/hostname\": \"$1\"}}}" &&
    within 300 prints Running kube get pod "outage-$1" -o 'jsonpath={.status.phase}' && kube delete pod "outage-$1" --wait=false
}

caught_up() {
  local revision
  revision="$(within 60 revision)" && bucket resume && within 120 each status_is ".bucket.revision >= $revision"
}

verifies() {
  on lan env AWS_ENDPOINT_URL="http://$store" AWS_ALLOW_HTTP=true AWS_REGION=eu-central-1 AWS_ACCESS_KEY_ID=KEY_ID \
    AWS_SECRET_ACCESS_KEY=SECRET_KEY netsy verify s3://test/prod
}

during_outage() {
  local began
  check "the bucket stops responding, and the API server stores objects" begin_outage || return
  began=$SECONDS
  check_writes "each member restarts in turn: no write is lost" 0 rolling_restart &&
    check_writes "all members and API servers are killed at once: no write is lost" 0 all_restart &&
    check "every API server stores objects" each writes_after_restart &&
    check "every API server keeps its objects" each keeps &&
    check "every node starts a new pod" each starts_pod &&
    check "the members have the same HashKV" within 120 hashes_agree &&
    check "nothing has been uploaded since the outage began" within 60 backlog_is_older $((SECONDS - began))
}

stage_outage() {
  use_members
  check "the three voters can elect without the bucket" each elects_without_bucket || return
  if ! during_outage; then
    # The nodes keep running, and the other stages need the bucket.
    bucket resume >/dev/null
    return 1
  fi
  check "the bucket responds again, and catches up" caught_up &&
    check "netsy verify passes" verifies
}
