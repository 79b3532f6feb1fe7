#!/usr/bin/env bash
# Generates incidents from seeds, undoes each with the command that netsy prints, and checks the outcome. See README.md.
#
# Usage: conformance/kubernetes/oracle.sh
#        SEEDS='N FIRST..LAST ...'          the incidents; default: 1..100
#        JOBS=N                             how many run at once; default: 8
#        NETSY_BIN=PATH                     the netsy binary; default: target/debug/netsy
# shellcheck disable=SC2329 # Functions are called through `check`.
set -euo pipefail

# shellcheck source=conformance/kubernetes/cluster.sh
source "$(dirname "${BASH_SOURCE[0]}")/cluster.sh"

# An incident's objects stay until its control plane stops, and each command reads the history of the earlier ones.
seeds_per_cluster=25
# The node sends no heartbeats.
controller_flags=('--controllers=*,-node-lifecycle-controller')
jobs="${JOBS:-8}"
[[ "$jobs" =~ ^[1-9][0-9]*$ ]] || die "JOBS is '$jobs': give a number from 1"

read -ra ranges <<<"${SEEDS:-1..100}"
for range in "${ranges[@]}"; do
  [[ "$range" =~ ^[0-9]{1,9}(\.\.[0-9]{1,9})?$ ]] || die "SEEDS has '$range': give numbers, or ranges such as 1..20"
done
mapfile -t seeds < <(for range in "${ranges[@]}"; do seq "${range%..*}" "${range#*..}"; done | sort -nu)
((${#seeds[@]} > 0)) || die "SEEDS is '$SEEDS': give at least one seed"

# In a large range of addresses, an incident is unlikely to take one that another has freed.
# shellcheck disable=SC2119 # The store needs no flag.
start_cluster() { start_store && start_kubernetes --service-cluster-ip-range=198.18.0.0/16; }

play() {
  PYTHONPATH="$root/conformance/kubernetes" python3 -B -m oracle --directory="$dir" --port="${apiserver_ports[cached]}" \
    --ca-file="$dir/cached/apiserver.crt" --store=$kubernetes_store --jobs="$jobs" "$@" | tee -a "$work/results"
}

count() { grep -c "$1" "$work/results" || true; }

trial() {
  local first=$(((${name#cluster-} - 1) * seeds_per_cluster))
  check "$name: netsy, the API server and the controllers start" start_cluster || return
  play "${seeds[@]:first:seeds_per_cluster}" || report "FAIL $name: the oracle exited before it had judged every incident"
  echo "$(count '^ok   seed ') of $(count '^[a-zA-Z]* *seed ') incidents passed, and $(count ': recovered$') recovered without a manual step"

  local is_last=$((first + seeds_per_cluster >= ${#seeds[@]}))
  ((is_last && ${#seeds[@]} >= 20)) || return 0
  check "at least 90 % of the incidents recovered" test $(($(count ': recovered$') * 10)) -ge $((${#seeds[@]} * 9))
}

need python3
PATH="$("$root/scripts/tools.sh" helm | tail -n 1)/bin:$PATH"
run_trials "$(seq -s ' ' -f 'cluster-%g' $(((${#seeds[@]} - 1) / seeds_per_cluster + 1)))" "$@"
