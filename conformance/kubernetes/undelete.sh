#!/usr/bin/env bash
# Runs the manual's recipe for a deleted namespace and CRD, under kube-apiserver and its controllers. See README.md.
#
# Usage: conformance/kubernetes/undelete.sh [NAME...]   plain, encrypted; default: both
#        NETSY_BIN=PATH                                 the netsy binary; default: target/debug/netsy
#        NETSY_SETTLE_SECONDS=N                         how long the objects must survive; default: 120
# shellcheck disable=SC2329 # Functions are called through `check`.
set -euo pipefail

# shellcheck source=conformance/kubernetes/cluster.sh
source "$(dirname "${BASH_SOURCE[0]}")/cluster.sh"

settle="${NETSY_SETTLE_SECONDS:-120}"
deployments=40

start_cluster() {
  local flags=()
  if [[ "$name" == encrypted ]]; then
    flags=(--encryption-provider-config="$dir/encryption.json")
    jq -n --arg secret "$(openssl rand -base64 32)" '{apiVersion: "apiserver.config.k8s.io/v1", kind: "EncryptionConfiguration",
      resources: [{resources: ["*.*"], providers: [{aescbc: {keys: [{name: "key", secret: $secret}]}}]}]}' >"$dir/encryption.json"
  fi
  # shellcheck disable=SC2119 # The store needs no flags.
  start_store && start_kubernetes "${flags[@]}"
}

pods() { kubectl get pods --namespace=shop -o name | wc -l; }

# Each Deployment owns a ConfigMap and a Secret, and through its controller a ReplicaSet and a Pod.
fill() {
  kubectl create namespace shop && kubectl create namespace other &&
    kubectl create configmap --namespace=other load && kubectl create configmap --namespace=other deleted &&
    within 120 kubectl get serviceaccount --namespace=shop default &&
    jq -n '{apiVersion: "apiextensions.k8s.io/v1", kind: "CustomResourceDefinition", metadata: {name: "dbs.example.com"},
      spec: {group: "example.com", scope: "Namespaced", names: {plural: "dbs", kind: "Db"},
        versions: [{name: "v1", served: true, storage: true, schema: {openAPIV3Schema: {type: "object"}}}]}}' | create &&
    within 60 kubectl get dbs &&
    jq -n 'range(5) | {apiVersion: "example.com/v1", kind: "Db", metadata: {name: "db-\(.)", namespace: "default"}}' | create &&
    jq -n --argjson count $deployments 'range($count) | {app: "app-\(.)"} as $labels |
      {apiVersion: "apps/v1", kind: "Deployment", metadata: {name: $labels.app, namespace: "shop"},
        spec: {selector: {matchLabels: $labels},
          template: {metadata: {labels: $labels}, spec: {containers: [{name: "app", image: "none"}]}}}}' | create &&
    kubectl get deployments --namespace=shop -o json | jq '.items[] | {apiVersion, kind, name: .metadata.name, uid: .metadata.uid} |
      {apiVersion: "v1", kind: ("ConfigMap", "Secret"), metadata: {name, namespace: "shop", ownerReferences: [.]}}' | create &&
    kubectl create service clusterip --namespace=shop app-0 --tcp=80 && within 120 prints $deployments pods
}

is_encrypted() {
  local key
  for key in /registry/deployments/shop/app-0 /registry/example.com/dbs/default/db-0; do
    jq -n --arg key $key '{key: $key | @base64}' | curl --fail --silent --show-error -d @- $kubernetes_store/v3/kv/range |
      jq -e '.kvs[0].value | @base64d | startswith("k8s:enc:aescbc:")' || return
  done
}

# Pods are left out, because their controllers replace them. The API server replaces an IPAddress.
# The EndpointSlice controller may see a Service before its slice, create a second one, and keep either.
uids() {
  {
    kubectl get namespace/shop crd/dbs.example.com -o json && kubectl get dbs,ipaddresses --all-namespaces -o json &&
      kubectl get --namespace=shop deployments,replicasets,configmaps,secrets,services,endpointslices,serviceaccounts -o json
  } | jq -r '.items[] | if .kind == "IPAddress" then del(.metadata.uid) else . end |
    if .kind == "EndpointSlice" then .metadata |= .ownerReferences[0] else . end |
    "\(.kind) \(.metadata.name) \(.metadata.uid)"' | sort
}

start_load() {
  while sleep 0.5; do kubectl annotate configmap --namespace=other load --overwrite "at=$RANDOM" || true; done >"$dir/load.log" 2>&1 &
  pids[load]=$!
}

load_succeeded() { grep -q ' annotated$' "$dir/load.log" && ! grep -v ' annotated$' "$dir/load.log"; }

is_uploaded() { curl --fail --silent $kubernetes_store/status | jq -e ".bucket.revision >= $1"; }

# A revert would also undo the changes in `other`.
delete() {
  uids >"$dir/uids.before" &&
    kubectl delete configmap --namespace=other deleted && kubectl create configmap --namespace=other created &&
    deleted="$(revision)" && kubectl delete --wait=false namespace/shop crd/dbs.example.com && within 60 is_uploaded "$deleted"
}

recipe() {
  # shellcheck disable=SC2016 # The backticks are Markdown.
  sed -n '/^```sh,kubernetes$/,/^```$/{/^```/!p}' "$root/docs/backup.md" >"$dir/recipe" && [[ -s "$dir/recipe" ]] &&
    bash -e "$dir/recipe" 2>&1 | tee "$dir/recipe.log"
}

keeps_uids() { uids >"$dir/uids.after" && diff "$dir/uids.before" "$dir/uids.after"; }

# Besides the selection, this allows the load and what the API server writes itself.
changes_nothing_else() {
  local selected='/shop(/|$)|example\.com|^/registry/ipaddresses/'
  local running='^/registry/(configmaps/other/load$|leases/kube-system/|events/|ranges/)'
  within 60 is_uploaded "$(revision)" && netsy diff "$deleted" latest --json >"$dir/changes" &&
    jq -r '.key | @base64d' "$dir/changes" >"$dir/keys" && grep -q '/other/load$' "$dir/keys" &&
    ! grep -Ev "$selected|$running" "$dir/keys"
}

trial() {
  check "$name: the API server and the controllers start" start_cluster || return
  check "$name: a namespace has $deployments Deployments, and a CRD has resources" fill || return
  [[ "$name" != encrypted ]] || check "$name: Kubernetes has encrypted them" is_encrypted || return
  start_load
  check "$name: both are deleted" delete || return
  check "$name: the manual's recipe succeeds" recipe || return
  check "$name: all $(wc -l <"$dir/uids.before") objects are back with their UIDs" within 60 keeps_uids
  sleep "$settle"
  check "$name: $settle s later, all are still there" keeps_uids
  check "$name: each Deployment has one Pod" within 60 prints $deployments pods
  check "$name: no other key has changed" changes_nothing_else
  check "$name: every write in the other namespace succeeded" load_succeeded
}

run_trials 'plain encrypted' "$@"
