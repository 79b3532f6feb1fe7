#!/usr/bin/env bash
# Delays the syncs of each of three members in turn, while their API servers create objects and renew Leases. See README.md.
#
# Usage: conformance/kubernetes/slow-disk.sh
#        PHASE_SECONDS=N   the length of each of the five phases; default: 30
#        NETSY_BIN=PATH    the netsy binary; default: target/debug/netsy
# shellcheck disable=SC2329 # Functions are called through `check`.
set -euo pipefail

# shellcheck source=conformance/kubernetes/cluster.sh
source "$(dirname "${BASH_SOURCE[0]}")/cluster.sh"
# shellcheck source=conformance/kubernetes/requests.sh
source "$root/conformance/kubernetes/requests.sh"

# The renewals come in bursts. Larger ones would set the creates' p99.
nodes=3
creates_per_second=20
sync_ms=200
phase_seconds="${PHASE_SECONDS:-30}"
members=(1 2 3)
# As under kubeadm, each member has its own API server.
apiservers=([1]=cached [2]=second [3]=third)
apiserver_ports+=([second]=6445 [third]=6446)

client_url() { echo "http://127.0.0.$1:2379"; }

peer_url() { echo "http://127.0.0.$1:2380"; }

# delay_syncs MEMBER MILLISECONDS: writes the shim's two little-endian numbers in place, because the member has mapped the file.
delay_syncs() {
  local bit bytes=''
  for bit in {0..56..8}; do bytes+="$(printf '\\x%02x' $(($2 * 1000 >> bit & 255)))"; done
  printf '%b\0\0\0\0\0\0\0\0' "$bytes" 1<>"$dir/m$1.shim"
}

has_three_voters() {
  curl --fail --silent --show-error -d '{"linearizable": true}' "$(client_url "$1")/v3/cluster/member/list" |
    jq -e '.members | map(select(.isLearner | not)) | length == 3'
}

start_members() {
  local member
  "${CC:-cc}" -shared -fPIC -O1 -o "$dir/shim.so" "$root/testing/harness/shim/shim.c" -ldl || return
  for member in "${members[@]}"; do
    delay_syncs "$member" 0 || return
    LD_PRELOAD="$dir/shim.so" NETSY_SHIM_FILE="$dir/m$member.shim" "$binary" etcd --name="m$member" --data-dir="$dir/m$member" \
      {--listen,--advertise}-client-urls="$(client_url "$member")" {--listen,--initial-advertise}-peer-urls="$(peer_url "$member")" \
      --initial-cluster="m1=$(peer_url 1),m2=$(peer_url 2),m3=$(peer_url 3)" >"$dir/m$member.log" 2>&1 &
    pids[m$member]=$!
  done
  for member in "${members[@]}"; do
    within 60 has_three_voters "$member" || ! tail -n 4 "$dir/m$member.log" || return
  done
}

start_apiservers() {
  local member
  # shellcheck disable=SC2119 # The API server needs no flags.
  start_kubernetes || return
  for member in "${members[@]:1}"; do
    kubernetes_store="$(client_url "$member")" start_apiserver "${apiservers[member]}" || return
  done
}

fill() { within 120 kubectl get serviceaccount default && within 60 kubectl get namespace kube-node-lease && create_leases; }

role() {
  curl --fail --silent --show-error -d '{}' "$(client_url "$1")/v3/maintenance/status" |
    jq -r 'if .leader == .header.member_id then "leader" else "follower" end'
}

# The leader is last, because its slow disk may move the leadership.
followers_first() {
  local number
  for number in "${members[@]}"; do echo "$(role "$number") $number"; done | sort | cut -d ' ' -f 2
}

# start_creates PHASE MEMBER: creates one ConfigMap at a time, and logs the status, the end and the start of each request.
start_creates() {
  local loop="$1-through-m$2"
  while [[ ! -e "$dir/$loop.stop" ]]; do
    request "${apiservers[$2]}" "$configmaps?fieldManager=client-[1-$creates_per_second]" --rate $creates_per_second/s \
      --max-time 60 --header 'Content-Type: application/json' --output /dev/null \
      --data '{"metadata": {"generateName": "created-"}, "data": {"key": "value"}}' \
      --write-out '%{http_code} %{time_total} %{time_pretransfer}\n' || true
  done >"$dir/$loop.log" 2>&1 &
  pids[$loop]=$!
}

# run_phase PHASE: fails if a create does.
run_phase() {
  local member
  for member in "${members[@]}"; do start_creates "$1" "$member"; done
  sleep "$phase_seconds"
  touch "$dir/$1"-through-m{1,2,3}.stop
  for member in "${members[@]}"; do end_loop "$1-through-m$member"; done
  ! grep -v '^201 ' "$dir/$1"-through-m?.log
}

# percentile_ms PHASE MEMBER PERCENT: leaves out the time to connect.
percentile_ms() {
  awk '{ print ($2 - $3) * 1000 }' "$dir/$1-through-m$2.log" | sort -g |
    awk -v percent="$3" '{ sorted[NR - 1] = $1 } END { printf "%.1f", sorted[int((NR - 1) * percent / 100)] }'
}

# record_phase PHASE DESCRIPTION
record_phase() {
  local member p99
  for member in "${members[@]}"; do
    p99="$(percentile_ms "$1" "$member" 99)"
    printf '| %s ' "$2" "m$member" "$(wc -l <"$dir/$1-through-m$member.log")" "$(percentile_ms "$1" "$member" 50)" "$p99" \
      "$(awk "BEGIN { printf \"%.2f\", $p99 / $(percentile_ms healthy "$member" 99) }")" "$(percentile_ms "$1" "$member" 100)"
    echo '|'
  done >>"$dir/table.md"
}

# Counts the member's syncs that took more than 128 ms, from its own histogram.
slow_syncs() {
  curl --fail --silent --show-error "$(client_url "$1")/metrics" | awk '
    /^etcd_disk_wal_fsync_duration_seconds_count/ { count += $2 }
    /^etcd_disk_wal_fsync_duration_seconds_bucket.*le="0.128"/ { count -= $2 }
    END { print count + 0 }'
}

# Otherwise a delay that has no effect would look like a perfect result.
has_more_slow_syncs() { (($(slow_syncs "$1") > $2)); }

slow_phase() {
  local description before
  description="m$1 ($(role "$1"))" before="$(slow_syncs "$1")"
  delay_syncs "$1" $sync_ms
  check "$name: every create succeeds while the syncs of $description take $sync_ms ms" run_phase "slow-m$1"
  check "$name: m$1 reports slow syncs" within 10 has_more_slow_syncs "$1" "$before"
  delay_syncs "$1" 0
  record_phase "slow-m$1" "$description"
}

trial() {
  local member
  check "$name: three members start" start_members || return
  check "$name: their API servers and the controllers start" start_apiservers || return
  check "$name: $nodes nodes have Leases" fill || return
  start_renewals "${apiservers[@]}"
  check "$name: the Leases are renewed through every member" within 60 exceeds $((3 * nodes)) renewals || return
  # Work that is left from the start would raise the healthy p99, and so flatter every ratio.
  check "$name: the API servers warm up" run_phase warm-up || return
  check "$name: every create succeeds on healthy disks" run_phase healthy || return
  record_phase healthy none
  for member in $(followers_first); do slow_phase "$member"; done
  end_loop renewals
  check "$name: all $(renewals) renewals succeeded within $renewal_seconds s (slowest: $(slowest_renewal) s)" renewed_on_time
  printf '%s\n' '' '| slow disk | through | creates | p50 ms | p99 ms | p99, × healthy | slowest, ms |' '|---|---|---|---|---|---|---|' \
    "$(<"$dir/table.md")" ''
}

[[ "$phase_seconds" =~ ^[1-9][0-9]{0,2}$ ]] || die "PHASE_SECONDS is '$phase_seconds': give a whole number from 1 to 999"
need "${CC:-cc}"
run_trials syncs "$@"
