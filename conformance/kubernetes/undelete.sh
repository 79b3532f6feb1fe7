#!/usr/bin/env bash
# Deletes a namespace under kube-apiserver and its controllers, and brings it back with the manual's recipe. See README.md.
#
# Usage: conformance/kubernetes/undelete.sh [NAME...]   plain, encrypted; default: both
#        NETSY_BIN=PATH                                 the netsy binary; default: target/debug/netsy
#        NETSY_RUNS=N                                   the runs of the plain trial; default: 9. The other has one
#        NETSY_SETTLE_SECONDS=N                         how long the objects must survive; default: 120
# shellcheck disable=SC2329 # Functions are called through `check`.
set -euo pipefail

# shellcheck source=conformance/kubernetes/cluster.sh
source "$(dirname "${BASH_SOURCE[0]}")/cluster.sh"

settle="${NETSY_SETTLE_SECONDS:-120}"
plain_runs="${NETSY_RUNS:-9}"
[[ "$settle $plain_runs" =~ ^[0-9]+\ [1-9][0-9]*$ ]] ||
  die "NETSY_SETTLE_SECONDS is '$settle' and NETSY_RUNS is '$plain_runs': give a number from 0 and one from 1"
others=2000
kinds=statefulsets,controllerrevisions,persistentvolumeclaims,deployments,replicasets,jobs,services,serviceaccounts,secrets
kinds+=,configmaps,roles,rolebindings,dbs

start_members() {
  local n peers=m1=http://127.0.0.1:2380,m2=http://127.0.0.2:2380,m3=http://127.0.0.3:2380
  for n in 1 2 3; do
    "$binary" etcd --name=m$n --data-dir="$dir/data-$n" --initial-cluster=$peers \
      --{listen,advertise}-client-urls=http://127.0.0.$n:2379 --{listen,initial-advertise}-peer-urls=http://127.0.0.$n:2380 \
      >"$dir/netsy-$n.log" 2>&1 &
    pids[m$n]=$!
  done
  within 60 revision || ! tail -n 4 "$dir/netsy-1.log"
}

start_cluster() {
  local flags=("--etcd-servers=http://127.0.0.2:2379,http://127.0.0.3:2379" --delete-collection-workers=16)
  [[ "$name" != encrypted ]] || flags+=("$(encryption_flag '*.*')")
  start_members && start_kubernetes "${flags[@]}" && kubectl create namespace other &&
    kubectl create configmap --namespace=other load && define_dbs
}

# The functions below work on the namespace `shop`, which is a variable because each run has its own.
in_shop() { kubectl --namespace="$shop" "$@"; }

count() { in_shop get "$@" -o name | wc -l; }

bound_claims() { in_shop get persistentvolumeclaims -o json | jq '[.items[] | select(.status.phase == "Bound")] | length'; }

workloads() {
  jq -n --arg shop "$shop" '
    def pod($name): {metadata: {labels: {app: $name}}, spec: {containers: [{name: "app", image: "app:1"}]}};
    def runs($name): {selector: {matchLabels: {app: $name}}, template: pod($name)};
    def object($version; $kind; $name): {apiVersion: $version, kind: $kind, metadata: {name: $name, namespace: $shop}};
    {storage: "1Gi"} as $size | ["ReadWriteOnce"] as $modes |
    (("pg", "redis") as $set |
      (range(2) | "\($set)-\(.)" as $pod | object("v1"; "PersistentVolume"; "\($shop)-\($pod)") | del(.metadata.namespace) +
        {spec: {capacity: $size, accessModes: $modes, persistentVolumeReclaimPolicy: "Retain",
          csi: {driver: "example.com", volumeHandle: "\($shop)-\($pod)"}, claimRef: {namespace: $shop, name: "data-\($pod)"}}}),
      object("apps/v1"; "StatefulSet"; $set) + {spec: (runs($set) + {replicas: 2, podManagementPolicy: "Parallel",
        persistentVolumeClaimRetentionPolicy: {whenDeleted: (if $set == "pg" then "Retain" else "Delete" end)},
        volumeClaimTemplates: [{metadata: {name: "data"}, spec: {accessModes: $modes, resources: {requests: $size}}}]})}),
    (("web", "api", "cart") as $app |
      object("apps/v1"; "Deployment"; $app) + {spec: runs($app)},
      object("v1"; "Service"; $app) + {spec: {selector: {app: $app}, ports: [{port: 80}]}},
      object("v1"; "ServiceAccount"; $app),
      (object("v1"; "Secret"; "\($app)-token") + {type: "kubernetes.io/service-account-token"} |
        .metadata.annotations["kubernetes.io/service-account.name"] = $app),
      object("batch/v1"; "Job"; $app) + {spec: {template: (pod("\($app)-job") | .spec.restartPolicy = "Never")}},
      object("rbac.authorization.k8s.io/v1"; "Role"; $app) + {rules: [{apiGroups: [""], resources: ["pods"], verbs: ["get"]}]},
      object("rbac.authorization.k8s.io/v1"; "RoleBinding"; $app) +
        {roleRef: {kind: "Role", name: $app}, subjects: [{kind: "ServiceAccount", name: $app}]},
      object("example.com/v1"; "Db"; $app))'
}

# One curl for all, because kubectl limits its own rate.
create_others() {
  jq -nr --argjson count $others --arg ca "$dir/cached/apiserver.crt" \
    --arg url "https://127.0.0.1:${apiserver_ports[cached]}/api/v1/namespaces/$shop/configmaps" '[range($count) |
      {metadata: {name: "settings-\(.)"}, data: {text: ("x" * 500)}} |
      "url = \($url)\ncacert = \($ca | tojson)\noauth2-bearer = admin\nfail\noutput = /dev/null\njson = \(tojson | tojson)"] |
      join("\nnext\n")' | curl --no-progress-meter --fail-early --parallel --parallel-max 16 --config -
}

# Makes a chain of three owners: a custom resource, a StatefulSet, and its claims. In encrypted values, undelete cannot see one.
give_to_operator() {
  in_shop patch statefulset redis --patch="$(in_shop get db cart -o json |
    jq '{metadata: {ownerReferences: [{apiVersion, kind, name: .metadata.name, uid: .metadata.uid}]}}')"
}

fill() {
  kubectl create namespace "$shop" && within 120 in_shop get serviceaccount default && workloads | create && create_others &&
    { [[ "$name" == encrypted ]] || give_to_operator; } &&
    in_shop get deployments -o json | jq --arg shop "$shop" '.items[] | {apiVersion, kind, name: .metadata.name, uid: .metadata.uid} |
      {apiVersion: "v1", kind: "Secret", metadata: {name, namespace: $shop, ownerReferences: [.]}}' | create &&
    within 120 prints 4 bound_claims && in_shop set image statefulset/pg statefulset/redis app=app:2 &&
    within 120 prints 4 count controllerrevisions && within 120 prints 3 count replicasets
}

is_encrypted() {
  has_encrypted_value "/registry/statefulsets/$shop/pg" && has_encrypted_value "/registry/example.com/dbs/$shop/web"
}

# Each object's UID and owners, and each claim's volume. Pods, Endpoints, EndpointSlices and IPAddresses are left out,
# because Kubernetes replaces them, as it does the revisions of the operator's StatefulSet.
objects() {
  { kubectl get "namespace/$shop" crd/dbs.example.com -o json && in_shop get "$kinds,persistentvolumes" -o json; } |
    jq -c --arg shop "$shop" '.items[] | select(.kind != "PersistentVolume" or .spec.claimRef.namespace == $shop) |
      select(.kind != "ControllerRevision" or .metadata.labels.app != "redis") |
      [.kind, (.metadata | .name, .uid, .deletionTimestamp, .ownerReferences), .spec.volumeName, .spec.claimRef.uid,
        .spec.clusterIP, .status.phase, .data.token]' | sort
}

start_load() {
  while sleep 0.2; do kubectl annotate configmap --namespace=other load --overwrite "at=$RANDOM" || true; done >"$dir/load.log" 2>&1 &
  pids[load]=$!
}

load_succeeded() { grep -q ' annotated$' "$dir/load.log" && ! grep -v ' annotated$' "$dir/load.log"; }

# Odd runs wait until the namespace is gone. Even ones run the recipe as soon as the deletion has been requested, and in
# every fourth, a finalizer keeps it from ending.
delete() {
  { ((run % 4 != 0)) || in_shop patch role web --patch='{"metadata": {"finalizers": ["example.com/stuck"]}}'; } &&
    objects >"$dir/$shop.before" && kubectl create configmap --namespace=other "$shop" &&
    kubectl delete --wait=false "namespace/$shop" && kubectl delete configmap --namespace=other "$shop" &&
    { ((run % 2 == 0)) || kubectl wait --for=delete --timeout=300s "namespace/$shop"; }
}

recipe() {
  sed -n "/^\`\`\`sh,kubernetes\$/,/^\`\`\`\$/{/^\`\`\`/!{s/shop/$shop/;p}}" "$root/docs/undo.md" >"$dir/recipe" && [[ -s "$dir/recipe" ]] &&
    bash -e "$dir/recipe" 2>&1 | tee "$dir/$shop.log"
}

# netsy cannot check the Pods, volumes and addresses of encrypted objects. A Secret or a ConfigMap has none.
recipe_names_unchecked() {
  ! recipe && grep '^not recovered: .* could not be checked' "$dir/$shop.log" | cut -d '"' -f 2 | sort |
    diff - <(printf '/registry/%s\n' {deployments,jobs,services/specs}/"$shop"/{web,api,cart} statefulsets/"$shop"/{pg,redis} \
      persistentvolumeclaims/"$shop"/data-{pg,redis}-{0,1} | sort)
}

is_as_before() { objects >"$dir/$shop.after" && diff "$dir/$shop.before" "$dir/$shop.after"; }

# The deletion in the other namespace was made in the middle of this one's.
leaves_other_alone() { prints '' kubectl get configmap --namespace=other "$shop" --ignore-not-found; }

watched() { jq -r --arg type "$1" 'select(.type == $type) | .object.metadata | .name + " " + .uid' "$dir/$shop.watch" | sort; }

# follow VERSION: watches the ConfigMaps. The API server closes a watch that falls behind in a burst, so it resumes from
# its last event, as an informer does.
follow() {
  local version=$1
  while sleep 1; do
    kubectl get --raw "/api/v1/namespaces/$shop/configmaps?watch=1&timeoutSeconds=30&resourceVersion=$version" >>"$dir/$shop.watch" || true
    version="$(tail -n 1 "$dir/$shop.watch" | jq -er .object.metadata.resourceVersion || echo "$version")"
  done
}

start_watch() {
  follow "$(revision)" 2>>"$dir/watch.log" &
  pids[watch]=$!
}

missed_nothing() {
  jq -r 'select(.[0] == "ConfigMap") | .[1] + " " + .[2]' "$dir/$shop.before" | sort >"$dir/expected" &&
    watched DELETED | diff - "$dir/expected" && watched ADDED | diff - "$dir/expected"
}

one_run() {
  check "$name $run: the namespace is filled" fill || return
  [[ "$name" != encrypted ]] || check "$name $run: Kubernetes has encrypted it" is_encrypted || return
  start_watch
  check "$name $run: it is deleted" delete || return
  if [[ "$name" == encrypted ]]; then
    check "$name $run: the manual's recipe fails, and names what it could not check" recipe_names_unchecked || return
  else
    check "$name $run: the manual's recipe succeeds" recipe || return
  fi
  check "$name $run: all $(wc -l <"$dir/$shop.before") objects are back with their UIDs, owners and volumes" within 60 is_as_before
  check "$name $run: a watch saw each ConfigMap deleted and added once" within 60 missed_nothing
  crash "${pids[watch]}"
  check "$name $run: the other namespace is left alone" leaves_other_alone
}

undelete_definition() {
  local uid
  jq -n '{apiVersion: "example.com/v1", kind: "Db", metadata: {name: "db", namespace: "other"}}' | create &&
    uid="$(kubectl get --namespace=other db db -o 'jsonpath={.metadata.uid}')" && kubectl delete crd/dbs.example.com &&
    netsy undelete --crd dbs.example.com --yes && within 60 prints "$uid" kubectl get --namespace=other db db -o 'jsonpath={.metadata.uid}'
}

trial() {
  local runs=1 run shop
  # netsy would warn of them.
  unset NETSY_RUNS NETSY_SETTLE_SECONDS
  [[ "$name" != plain ]] || runs=$plain_runs
  check "$name: three members, the API server and the controllers start" start_cluster || return
  start_load
  check "$name: a deleted CRD comes back with its resources" undelete_definition || return
  for ((run = 1; run <= runs; run++)); do
    shop=shop-$run
    one_run || return
  done
  sleep "$settle"
  for ((run = 1; run <= runs; run++)); do
    shop=shop-$run
    check "$name $run: at least $settle s later, all are still there" is_as_before
  done
  check "$name: every write in the other namespace succeeded" load_succeeded
}

run_trials 'plain encrypted' "$@"
