# shellcheck shell=bash
# shellcheck disable=SC2154 # `run` sets the variables.
# Replaces the store under two running API servers. Sourced by conformance/migration/run, and for its API server
# by conformance/kubernetes/cluster.sh.

# shellcheck disable=SC2034 # Those scripts install this version.
kubernetes=1.34.3
# `cached` has the default watch cache, which would hide a store's faults from most requests. `uncached` has none.
declare -A apiserver_ports=([cached]=6443 [uncached]=6444)
kubernetes_store=http://127.0.0.1:2379
configmaps=/api/v1/namespaces/default/configmaps

# kube APISERVER ARGUMENT...
kube() {
  HOME="$dir" kubectl --server="https://127.0.0.1:${apiserver_ports[$1]}" --certificate-authority="$dir/$1/apiserver.crt" \
    --token=admin "${@:2}"
}

ready() { within 120 kube "$1" --request-timeout=10s get --raw /readyz || ! tail -n 4 "$dir/$1.log"; }

# start_apiserver APISERVER FLAG...
start_apiserver() {
  kube-apiserver --etcd-servers=$kubernetes_store --cert-dir="$dir/$1" --token-auth-file="$dir/tokens" \
    --bind-address=127.0.0.1 --advertise-address=127.0.0.1 --secure-port="${apiserver_ports[$1]}" \
    --endpoint-reconciler-type=none --service-cluster-ip-range=192.0.2.0/24 --authorization-mode=RBAC \
    --service-account-issuer=https://netsy.test --service-account-key-file="$dir/sa.key" \
    --service-account-signing-key-file="$dir/sa.key" "${@:2}" >"$dir/$1.log" 2>&1 &
  pids[$1]=$!
  ready "$1"
}

start_control_plane() {
  echo admin,admin,admin,system:masters >"$dir/tokens" && openssl genrsa -out "$dir/sa.key" 2048 &&
    start old $kubernetes_store && start_apiserver cached && start_apiserver uncached --watch-cache=false &&
    kube cached create secret generic secret --from-literal=key=value && kube cached create deployment web --image=none &&
    # An event is attached to a lease.
    jq -n '{apiVersion: "v1", kind: "Event", metadata: {name: "event"}, involvedObject: {namespace: "default"}}' |
    kube cached create -f -
}

# change NAME: creates, updates and deletes objects, and records the events that a watch must deliver.
change() {
  kube cached create configmap "$1-kept" && kube uncached create configmap "$1-deleted" &&
    kube cached label configmap "$1-kept" changed=yes && kube uncached delete --wait=false configmap "$1-deleted" &&
    printf '%s\n' "ADDED $1-kept" "ADDED $1-deleted" "MODIFIED $1-kept" "DELETED $1-deleted" >>"$dir/expected"
}

summarize_events() { jq -r '.type + " " + (.object | .metadata.name // .message)' "$1"; }

# Sets `since` to a resource version, and opens a watch from it that must outlast every move.
open_watch() {
  since="$(kube uncached get --raw $configmaps | jq -er .metadata.resourceVersion)" || return
  kube cached get --raw "$configmaps?watch=1&resourceVersion=$since" >"$dir/watch" 2>"$dir/watch.log" &
  change first && watch_continues
}

watch_continues() { within 60 prints "$(<"$dir/expected")" summarize_events "$dir/watch"; }

replay() { kube "$1" get --raw "$configmaps?watch=1&timeoutSeconds=3&resourceVersion=$since" | summarize_events -; }

watch_resumes() { within 20 prints "$(<"$dir/expected")" replay "$1"; }

# Prints every stored object, except the Leases that the API servers renew every ten seconds.
objects() {
  local kinds
  kinds="$(kube uncached api-resources --verbs=list,watch -o name | grep -v '^leases\.' | paste -sd ,)" &&
    kube uncached get --all-namespaces "$kinds" -o json | jq -ecS '.items[]' | sort
}

record_objects() { change "$1" && objects >"$dir/objects.before"; }

keeps_objects() { objects >"$dir/objects.after" && diff "$dir/objects.before" "$dir/objects.after"; }

# The API servers write all the time. The store restarts at an address that they do not know, so that its snapshot has
# every write that they saw.
fence_and_save() { stop "$1" && start "$1" && save "$1" && stop "$1"; }

take_over() { start "$1" $kubernetes_store && ready cached && ready uncached; }

swap_in() { fence_and_save old && restore "$dir/old.db" && take_over new; }

swap_back() { fence_and_save new && restore_back && take_over back; }

# swap DIRECTION LABEL
swap() {
  check "$name: $2: objects change before the move" record_objects "before-$1" || return
  check "$name: $2: the running API servers become ready on the new store" "swap_$1" || return
  check "$name: $2: all $(wc -l <"$dir/objects.before") objects keep their content and resourceVersion" keeps_objects
  check "$name: $2: objects change after the move" change "after-$1" || return
  check "$name: $2: the open watch delivers every event once and in order" watch_continues
  check "$name: $2: a watch resumes from before the move, with the watch cache" watch_resumes cached
  check "$name: $2: a watch resumes from before the move, without it" watch_resumes uncached
}

suite_kubernetes() {
  check "$name: two API servers start on etcd and store objects" start_control_plane || return
  check "$name: a watch opens" open_watch || return
  swap in "etcd to $target"
  [[ -z "${pids[new]:-}" ]] || swap back "$target to etcd"
}
