#!/usr/bin/env bash
# Frees space through the API server after a quota is exceeded. See README.md.
#
# Usage: conformance/kubernetes/full.sh [NAME...]   prefix, database; default: both
#        NETSY_BIN=PATH                             the netsy binary; default: target/debug/netsy
# shellcheck disable=SC2329 # Functions are called by name and through `check`.
set -euo pipefail

# shellcheck source=conformance/kubernetes/cluster.sh
source "$(dirname "${BASH_SOURCE[0]}")/cluster.sh"

pods=120

# start_with LIMITS FLAG...
start_with() { echo "{ \"limits\": { $1 } }" >"$dir/cluster.jsonc" && NETSY_CONFIG="$dir/cluster.jsonc" start_store "${@:2}"; }

# Only the API server compacts.
start_cluster() {
  start_with '"clear_nospace": true' "$@" && start_kubernetes --etcd-compaction-interval=5s &&
    within 120 kubectl get serviceaccount default
}

is_refused() {
  local output
  output="$("$@" 2>&1)" && echo "it succeeded: $output" && return 1
  grep -F 'database space exceeded' <<<"$output" || ! echo "$output"
}

alarms() { curl --fail --silent --show-error -d '{}' $kubernetes_store/v3/maintenance/alarm | jq -r '.alarms[]?.alarm'; }

# create_pods PREFIX COUNT: every second one has a finalizer.
create_pods() {
  jq -n --arg prefix "$1" --argjson count "$2" 'range($count) | {apiVersion: "v1", kind: "Pod",
    metadata: {name: "\($prefix)-\(.)", annotations: {data: ("x" * 2000)}, finalizers: ["netsy.test/hold"][:. % 2]},
    spec: {containers: [{name: "app", image: "none"}]}}' | create
}

count_pods() { kubectl get pods -o json | jq '.items | length'; }

lower_quota() { crash "${pids[netsy]}" && start_with '"prefix_bytes_max": { "/registry/pods/": "64 KiB" }' && ready cached; }

delete_pods() { kubectl delete pods --all --wait=false && prints $((pods / 2)) count_pods; }

remove_finalizers() {
  kubectl get pods -o json | kubectl patch -f - --type=merge --patch='{"metadata": {"finalizers": null}}' && prints 0 count_pods
}

trial_prefix() {
  check "$name: the API server and the controllers start" start_cluster || return
  check "$name: $pods Pods are created, half of them with a finalizer" create_pods leaked $pods || return
  check "$name: netsy restarts with a quota that they exceed several times" lower_quota || return
  check "$name: another Pod is refused" within 30 is_refused create_pods refused 1 || return
  check "$name: the Pods without a finalizer are deleted" delete_pods || return
  check "$name: the others go when their finalizer is removed" remove_finalizers || return
  check "$name: a Pod is created after the API server's compaction" within 60 create_pods later 1
}

# create_configmaps COUNT
create_configmaps() {
  jq -n --argjson count "$1" 'range($count) | {apiVersion: "v1", kind: "ConfigMap",
    metadata: {generateName: "large-", labels: {large: "yes"}}, data: {data: ("x" * 500000)}}' | create
}

# Lasts for several of the API server's compactions, which free nothing.
alarm_stays() { within 20 prints NOSPACE alarms && sleep 15 && prints NOSPACE alarms; }

trial_database() {
  check "$name: the API server and the controllers start" start_cluster --quota-backend-bytes=$((16 << 20)) || return
  check "$name: ConfigMaps fill the database" is_refused create_configmaps 50 || return
  check "$name: NOSPACE is raised, and stays while they exist" alarm_stays || return
  check "$name: the ConfigMaps are deleted" kubectl delete configmaps --selector=large=yes || return
  check "$name: NOSPACE clears itself" within 90 prints '' alarms || return
  check "$name: a ConfigMap is created" create_configmaps 1
}

trial() { "trial_$name"; }

run_trials 'prefix database' "$@"
