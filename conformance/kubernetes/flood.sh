#!/usr/bin/env bash
# Floods one namespace with ConfigMaps under the manual's quotas by prefix, while nodes renew their Leases. See README.md.
#
# Usage: conformance/kubernetes/flood.sh [NAME...]   quota, control; default: both
#        NETSY_BIN=PATH                              the netsy binary; default: target/debug/netsy
# shellcheck disable=SC2329 # Functions are called through `check`.
set -euo pipefail

# shellcheck source=conformance/kubernetes/cluster.sh
source "$(dirname "${BASH_SOURCE[0]}")/cluster.sh"
# shellcheck source=conformance/kubernetes/requests.sh
source "$root/conformance/kubernetes/requests.sh"

nodes=20
refusal='database space exceeded'

# The control has the same main quota, and none by prefix.
start_cluster() {
  local limits=''
  if [[ "$name" == quota ]]; then
    # shellcheck disable=SC2016 # The backticks are Markdown.
    limits="$(sed -n '/^## Quotas by prefix$/,/^```$/p' "$root/docs/capacity.md" | sed '1,/^```jsonc$/d; $d')"
  fi
  echo "{ $limits }" >"$dir/cluster.jsonc" || return
  # shellcheck disable=SC2119 # The API server needs no flags.
  NETSY_CONFIG="$dir/cluster.jsonc" start_store --quota-backend-bytes=$((128 << 20)) && start_kubernetes
}

pod() {
  jq -n --arg name "$1" '{apiVersion: "v1", kind: "Pod", metadata: {name: $name, namespace: "quiet"},
    spec: {containers: [{name: "app", image: "none"}]}}' | create
}

delete_pod() { kubectl delete pod --namespace=quiet --timeout=60s "$1"; }

cycle_pod() { pod "$1" && delete_pod "$1"; }

fill() {
  kubectl create namespace flood && kubectl create namespace quiet &&
    within 120 kubectl get serviceaccount --namespace=quiet default && pod earlier && create_leases
}

# Keeps 16 creates of 100 KB in flight, also once they are refused. API Priority and Fairness exempts this user.
start_flood() {
  jq -n '{apiVersion: "v1", kind: "ConfigMap", metadata: {generateName: "flood-"}, data: {data: ("x" * 100000)}}' >"$dir/configmap.json"
  while [[ ! -e "$dir/flood.stop" ]]; do
    request cached '/api/v1/namespaces/flood/configmaps?fieldManager=flood-[1-64]' --parallel --parallel-max 16 --max-time 60 \
      --header 'Content-Type: application/json' --data "@$dir/configmap.json" | grep -o "$refusal" || true
  done >"$dir/flood.log" 2>&1 &
  pids[flood]=$!
}

start_pods() {
  while sleep 2 && [[ ! -e "$dir/pods.stop" ]]; do
    if cycle_pod "at-$SECONDS"; then echo ok; else echo failed; fi
  done >"$dir/pods.log" 2>&1 &
  pids[pods]=$!
}

refusals() { grep -c "$refusal" "$dir/flood.log"; }

# Lasts for two of a kubelet's intervals, and until every node has tried again.
flood_continues() {
  local refused renewed
  sleep $((2 * renewal_seconds))
  refused="$(refusals)" && renewed="$(renewals)" && within 60 exceeds "$refused" refusals &&
    within 60 exceeds $((renewed + 2 * nodes)) renewals
}

pods_cycled() { grep -q '^ok$' "$dir/pods.log" && ! grep -B1 '^failed$' "$dir/pods.log"; }

has_no_alarm() { curl --fail --silent --show-error -d '{}' $kubernetes_store/v3/maintenance/alarm | jq -e '.alarms | length == 0'; }

# protected DESCRIPTION COMMAND...: a check that must pass with the quotas, and fail without them.
protected() {
  if [[ "$name" == quota ]]; then
    check "$name: $1" "${@:2}"
  else
    check "$name: it is false that $1" fails "${@:2}"
  fi
}

fails() { ! "$@"; }

trial() {
  check "$name: the API server and the controllers start" start_cluster || return
  check "$name: $nodes nodes have Leases, and another namespace has a Pod" fill || return
  start_renewals cached
  check "$name: the Leases are renewed" within 60 exceeds $nodes renewals || return
  start_flood
  start_pods
  check "$name: the flood is refused with '$refusal'" within 300 refusals || return
  check "$name: the flood continues at the limit" flood_continues
  protected "a new Pod is created and deleted" cycle_pod later
  protected "an earlier Pod is deleted" delete_pod earlier
  protected "no alarm is raised" has_no_alarm
  end_loop pods
  end_loop flood
  protected "every Pod was created and deleted during the flood" pods_cycled
  protected "the flood's namespace is deleted" kubectl delete --timeout=180s namespace flood
  end_loop renewals
  protected "all $(renewals) renewals succeeded within $renewal_seconds s (slowest: $(slowest_renewal) s)" renewed_on_time
}

run_trials 'quota control' "$@"
