# shellcheck shell=bash disable=SC2154 # `run` sets the shared variables.
# The stages that move a cluster from kubeadm's etcd to netsy while its API serves.

recipe="Migrate without downtime"
# Half of the 10 s after which a controller manager or scheduler gives up its leadership.
api_pause_seconds_max=5

# types_live NODE HEADING NUMBER: runs a code block after the recipe's definitions, on the bucket prefix in $prefix.
types_live() {
  local commands
  commands="$(block docs/kubeadm.md "$recipe" 1 && block docs/kubeadm.md "$2" "$3" | sed "s:/prod:/$prefix:; s/migrate cutover/& --yes/")" &&
    on "$1" bash -euo pipefail -c "$commands" </dev/null
}

# step NODE NUMBER
step() { types_live "$1" "$recipe" $(($2 + 1)); }

prepare_probes() {
  local field
  for field in certificate-authority client-certificate client-key; do
    sed -n "s/^ *$field-data: //p" "$work/home/admin.conf" | base64 --decode >"$work/home/$field.pem" || return
  done
}

# probe NODE: writes through the node's API server while $work/probing exists, and prints the time of each success.
probe() {
  while [[ -e "$work/probing" ]] && running lan; do
    on lan curl --fail --silent --output /dev/null --max-time "$api_pause_seconds_max" --cacert certificate-authority.pem \
      --cert client-certificate.pem --key client-key.pem --request PATCH --header 'Content-Type: application/apply-patch+yaml' \
      --data "{apiVersion: v1, kind: ConfigMap, metadata: {name: probe-$1}, data: {time: '$EPOCHREALTIME'}}" \
      "https://$(address "$1"):6443/api/v1/namespaces/default/configmaps/probe-$1?fieldManager=probe" && echo "$EPOCHREALTIME $1"
    sleep 0.5
  done
  return 0
}

# under_probes COMMAND...: fails if, during the command, no API server accepts a write for too long.
under_probes() {
  local probes status=0
  prepare_probes && touch "$work/probing" && echo "$EPOCHREALTIME start" >"$work/probes.log" || return
  together probe >>"$work/probes.log" 8>&- &
  probes=$!
  "$@" || status=1
  echo "$EPOCHREALTIME end" >>"$work/probes.log"
  rm "$work/probing" && wait "$probes" && api_pause && return "$status"
}

api_pause() {
  sort -n "$work/probes.log" | awk -v limit="$api_pause_seconds_max" '
    NR > 1 && $1 - last > longest { longest = $1 - last }
    { last = $1 }
    END { printf "%d API writes, at most %.2f s apart\n", NR - 2, longest; exit NR == 2 || longest > limit }'
}

# check_live DESCRIPTION COMMAND...: a check under the probes, which also prints their statistics.
check_live() { check "$1" under_probes "${@:2}" && echo "       $(api_pause); load average $(cut -d ' ' -f 1 /proc/loadavg)"; }

until_following() {
  check "every node gets the bucket's key" each types "Give each node the bucket's key" 1 &&
    check "the manifests are written" each step 1 &&
    check_live "netsy starts beside etcd" together step 2 &&
    check_live "netsy copies etcd" step cp1 3
}

undo_steps() { types_live cp2 Undo 1 && types_live cp1 Undo 2 && together types_live Undo 3; }

stage_undo-live() {
  local prefix=undone
  until_following &&
    check_live "cp2: the API server moves to netsy" step cp2 4 &&
    check "it stores objects through netsy" writes cp2 before-undo &&
    check_live "every step is undone" undo_steps &&
    serves etcd:3.6.5-0 undone 2
}

# On a busy machine, a cutover can exceed --max-pause. The manual then says to try again.
take_over() {
  # shellcheck disable=SC2034 # under_writer reads it.
  local writer=("${etcd_tls[@]}" https://192.0.2.{1,2,3}:22379)
  under_writer 0 within 120 step cp1 5
}

member_urls() { ctl "$1" member list -w json | jq -r '[.members[] | .clientURLs[], .peerURLs[]] | sort[]'; }

has_kubeadm_urls() { within 60 prints "$(printf '%s\n' https://192.0.2.{1,2,3}:{2379,2380})" member_urls "$1"; }

stage_migrate-live() {
  local prefix=migrated-live
  until_following &&
    check_live "the API servers move to netsy" each step 4 &&
    check "they store objects through netsy" writes cp2 following &&
    check_live "netsy takes over, and no write is lost" take_over &&
    check_live "etcd stops" together step 6 &&
    check_live "netsy replaces etcd's pod" each step 7 &&
    serves netsy/etcd:3.7.0 migrated-live 3 &&
    check "every member lists kubeadm's ports" each has_kubeadm_urls &&
    check "kubeadm records the change" record netsy "$prefix"
}
