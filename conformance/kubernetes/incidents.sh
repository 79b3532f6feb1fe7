#!/usr/bin/env bash
# Undoes the mistakes that oracle.sh does not generate, in a busy Kubernetes cluster, and opens the ui on them. See README.md.
#
# Usage: conformance/kubernetes/incidents.sh [NAME...]   two-teams, selection, reversal, secrets, volumes-late, volumes-gone; default: all
#        NETSY_BIN=PATH                                  the netsy binary; default: target/debug/netsy
# shellcheck disable=SC2329 # Functions are called through `check`.
set -euo pipefail

# shellcheck source=conformance/kubernetes/cluster.sh
source "$(dirname "${BASH_SOURCE[0]}")/cluster.sh"

# Losses that are at most 5 s apart are one deletion.
pause_seconds=6
# How long a Pod on the node takes to exit. Until then, it holds its claim.
grace_seconds=20
settle_seconds=10
kinds=deployments,statefulsets,persistentvolumeclaims,services,serviceaccounts,secrets,configmaps,roles,rolebindings

# manifest FILTER: prints the objects of a jq filter, which may use these definitions.
manifest() {
  jq -n --argjson grace $grace_seconds '
    def global($version; $kind; $name): {apiVersion: $version, kind: $kind, metadata: {name: $name, labels: {team: "shop"}}};
    def object($version; $kind; $name): global($version; $kind; $name) | .metadata.namespace = "shop";
    def of_team($team): .metadata += {namespace: $team, labels: {team: $team}};
    def pod($name): {metadata: {labels: {app: $name}}, spec: {containers: [{name: "app", image: "app:1"}]}};
    def runs($name): {spec: {selector: {matchLabels: {app: $name}}, template: pod($name)}};
    def on_node: .spec.template.spec += {nodeName: "node", terminationGracePeriodSeconds: $grace};
    def deployment($name): object("apps/v1"; "Deployment"; $name) + runs($name);
    def role($kind; $name): object("rbac.authorization.k8s.io/v1"; $kind; $name) +
      {rules: [{apiGroups: [""], resources: ["pods"], verbs: ["get"]}]};
    def cluster_role: role("ClusterRole"; "shop") | del(.metadata.namespace);
    def app($name): deployment($name),
      object("v1"; "Service"; $name) + {spec: {selector: {app: $name}, ports: [{port: 80}]}},
      object("v1"; "ServiceAccount"; $name),
      object("v1"; "ConfigMap"; $name) + {data: {color: "blue"}},
      object("v1"; "Secret"; $name) + {stringData: {password: $name}},
      role("Role"; $name),
      object("rbac.authorization.k8s.io/v1"; "RoleBinding"; $name) +
        {roleRef: {apiGroup: "rbac.authorization.k8s.io", kind: "Role", name: $name}, subjects: [{kind: "ServiceAccount", name: $name}]};
    def request: {accessModes: ["ReadWriteOnce"], resources: {requests: {storage: "1Gi"}}};
    def claim($name): object("v1"; "PersistentVolumeClaim"; $name) + {spec: request};
    def volume($claim): global("v1"; "PersistentVolume"; "disk-\($claim)") +
      {spec: {capacity: {storage: "1Gi"}, accessModes: ["ReadWriteOnce"], persistentVolumeReclaimPolicy: "Delete",
        csi: {driver: "disks.example.com", volumeHandle: $claim}, claimRef: {namespace: "shop", name: $claim}}} |
      .metadata.annotations["pv.kubernetes.io/provisioned-by"] = "disks.example.com";
    '"$1"
}

in_shop() { kubectl --namespace=shop "$@"; }

in_ci() { kubectl --namespace=ci "$@"; }

# Does a kubelet's work once: a Job's Pod succeeds, any other becomes ready, and a deleted one exits after its grace period.
play_kubelet() {
  local namespace pod status
  kubectl get pods --all-namespaces -o json | jq -r '.items[] | "\(.metadata.namespace) \(.metadata.name) " +
    if .metadata.deletionTimestamp then select(.metadata.deletionTimestamp | fromdate <= now) | "exited"
    elif .status.phase != "Pending" then empty
    elif .spec.restartPolicy == "Never" then {phase: "Succeeded"} | tojson
    else {phase: "Running", conditions: [{type: "Ready", status: "True"}]} | tojson end' |
    while read -r namespace pod status; do
      if [[ "$status" == exited ]]; then
        kubectl --namespace="$namespace" delete pod "$pod" --force --wait=false
      else
        kubectl --namespace="$namespace" patch pod "$pod" --subresource=status --patch="{\"status\": $status}"
      fi
    done
}

# Destroys the disk of each volume that is released under the policy Delete, as a CSI driver does. A disk is a file.
play_provisioner() {
  local volume
  kubectl get persistentvolumes --watch -o json |
    jq -r --unbuffered 'select(.status.phase == "Released" and .spec.persistentVolumeReclaimPolicy == "Delete") | .metadata.name' |
    while read -r volume; do
      rm "$dir/disks/$volume" 2>/dev/null && kubectl delete persistentvolume "$volume" --wait=false
    done
}

# A schedule starts at most one Job a minute, so this starts the CronJob's Jobs. Its controller deletes the finished ones.
churn() {
  round=$((${round:-1} + 1))
  play_kubelet
  in_ci create job "report-$round" --from=cronjob/report
  ((round % 2 == 1)) || in_ci set image deployment/runner "app=app:$round"
}

# repeat COMMAND: runs it in the background, with pauses, until the trial ends.
repeat() {
  while true; do
    "$1" || true
    sleep 2
  done >"$dir/$1.log" 2>&1 &
  pids[$1]=$!
}

start_cluster() {
  local flags=()
  [[ "$name" != secrets ]] || flags+=("$(encryption_flag secrets)")
  # shellcheck disable=SC2119 # The store needs no flag.
  start_store && start_kubernetes "${flags[@]}" && mkdir "$dir/disks" && kubectl create namespace ci && kubectl create namespace billing &&
    within 120 in_ci get serviceaccount default &&
    manifest '{apiVersion: "v1", kind: "Node", metadata: {name: "node"}},
      (object("v1"; "Secret"; "before", "during", "after") | of_team("billing")),
      (deployment("runner") | of_team("ci") | .spec.revisionHistoryLimit = 0),
      (object("batch/v1"; "CronJob"; "report") | of_team("ci") | .spec = {schedule: "* * * * *", successfulJobsHistoryLimit: 1,
        jobTemplate: {spec: {template: (pod("report") | .spec.restartPolicy = "Never")}}})' | create || return
  repeat churn
  repeat play_provisioner
}

# Waits until the controllers have deleted one more Job and one more ReplicaSet.
controllers_clean_up() {
  local kind oldest=()
  for kind in job replicaset; do
    oldest+=("$kind/$(within 60 in_ci get $kind --sort-by=.metadata.creationTimestamp -o 'jsonpath={.items[0].metadata.name}')") || return
  done
  in_ci wait --for=delete --timeout=60s "${oldest[@]}"
}

# The team `billing` deletes its Secrets on purpose, so none may come back.
revoke() { kubectl --namespace=billing delete secret "$1" && revoked+=("$1"); }

stay_revoked() { prints '' kubectl --namespace=billing get secrets "${revoked[@]}" --ignore-not-found; }

# provision CLAIM...
provision() {
  local claim
  for claim; do
    touch "$dir/disks/disk-$claim" && manifest "volume(\"$claim\")" | create || return
  done
}

are_bound() { kubectl wait --for='jsonpath={.status.phase}=Bound' --timeout=60s --namespace=shop persistentvolumeclaims,persistentvolumes --all; }

is_running() { within 60 prints Running in_shop get pod "$@" -o 'jsonpath={..status.phase}'; }

# The team's objects, and Helm's record of the release. Kubernetes replaces the others by itself.
objects() {
  { kubectl get namespaces,clusterroles,persistentvolumes --selector=team=shop -o json &&
    in_shop get "$kinds" -o json; } |
    jq -cS '.items[] | select(.metadata.labels | .team == "shop" or .owner == "helm") |
      [.kind, (.metadata | .name, .uid, .deletionTimestamp, .labels), .status.phase, .spec, .data, .rules]' | sort
}

without_lost() { grep -vFf "$dir/lost" "$1"; }

is_as_before() { objects >"$dir/after" && diff <(without_lost "$dir/before") <(without_lost "$dir/after"); }

in_helm() { HELM_CACHE_HOME="$dir/helm" HELM_CONFIG_HOME="$dir/helm" HELM_DATA_HOME="$dir/helm" helm --namespace=shop "$@"; }

# write_chart VERSION: each version has another ConfigMap.
write_chart() {
  mkdir -p "$dir/chart/templates" && printf 'apiVersion: v2\nname: shop\nversion: %s.0.0\n' "$1" >"$dir/chart/Chart.yaml" &&
    manifest 'app("web", "api"), cluster_role, object("v1"; "ConfigMap"; "version-'"$1"'")' | jq -r '"---", "# JSON is YAML.", tojson' \
      >"$dir/chart/templates/all.yaml"
}

install_release() {
  write_chart 1 && in_helm install shop "$dir/chart" --create-namespace && write_chart 2 && in_helm upgrade shop "$dir/chart"
}

uninstall_release() { in_helm uninstall shop; }

# The upgrade deletes the old ConfigMap only if Helm knows the deployed version.
upgrades() {
  write_chart 3 && in_helm upgrade shop "$dir/chart" && in_shop get configmap version-3 &&
    prints '' in_shop get configmap version-2 --ignore-not-found &&
    prints 'superseded superseded deployed' in_shop get secrets --selector=owner=helm -o 'jsonpath={..labels.status}'
}

# reconcile FILTER: applies a repository that has these objects and the Deployment `db`, whose Pod uses the claim `data`.
reconcile() {
  manifest "$1"', (deployment("db") | on_node | .spec.template.spec.volumes = [{name: "data", persistentVolumeClaim: {claimName: "data"}}])' |
    in_shop apply --prune --selector=team=shop --wait=false -f - \
      --prune-allowlist={core/v1/{ConfigMap,Secret,Service,ServiceAccount,PersistentVolumeClaim},apps/v1/Deployment}
}

install_repository() {
  kubectl create namespace shop && provision data && reconcile 'app("web", "api"), claim("data")' && are_bound && is_running --selector=app=db
}

is_marked() { in_shop get "$1" -o json | jq -e .metadata.deletionTimestamp; }

prune_beside_billing() { reconcile 'app("web")' && is_marked persistentvolumeclaim/data && revoke during; }

# The StatefulSet would replace a missing claim with an empty one. Nothing uses or replaces the claim `idle`.
install_database() {
  manifest 'global("v1"; "Namespace"; "shop")' | create && provision data-pg-0 data-pg-1 idle &&
    manifest 'app("web", "api"), claim("data-pg-0", "data-pg-1", "idle"),
      (object("apps/v1"; "StatefulSet"; "pg") + runs("pg") | on_node |
        .spec += {replicas: 2, podManagementPolicy: "Parallel", volumeClaimTemplates: [{metadata: {name: "data"}, spec: request}]})' | create &&
    are_bound && is_running pg-0 && is_running pg-1 && { [[ "$name" != volumes-late ]] || add_bulk; }
}

# Makes the sweep last. It takes the kinds in random order, so it may reach the claims before or after undelete does.
# shellcheck disable=SC2016 # The variable is jq's.
add_bulk() { manifest '"bulk-\(range(400))" as $name | object("v1"; "ConfigMap", "Secret"; $name), role("Role"; $name)' | create; }

bulk_is_going() { ! in_shop get {configmap,secret,role}/bulk-0; }

# The sweep begins after 5 s. It deletes the Pods first, and everything else once they have exited.
delete_namespace() {
  kubectl delete namespace shop --wait=false || return
  case "$name" in
  volumes-late) in_shop wait --for=delete --timeout=120s pod/pg-{0,1} && within 60 bulk_is_going ;;
  volumes-gone) kubectl wait --for=delete --timeout=120s namespace/shop ;;
  esac
}

is_uploaded() { curl --fail --silent --show-error $kubernetes_store/status | jq -e --argjson revision "$1" '.bucket.revision >= $revision'; }

await_upload() { within 30 is_uploaded "$(revision)"; }

# list COUNT FLAG...: expects that many deletions since the mistake began, and keeps the first in the file `listed`.
list() {
  await_upload && netsy history --deleted --limit=5 --json "${@:2}" | tee "$dir/history" &&
    jq -es --argjson began "$began" --argjson count "$1" 'map(select(.before_revision >= $began)) | select(length == $count)[0]' \
      "$dir/history" >"$dir/listed" && jq -e '.namespaces | index("shop")' "$dir/listed"
}

listed() { jq -er "$1" "$dir/listed"; }

# confirm COMMAND: runs a command that netsy has printed. Its output is kept in the file `undelete.log`.
confirm() { echo "$1" && bash -c "$(sed -E 's/^netsy [a-z]+/& --yes/' <<<"$1")" 2>&1 | tee -a "$dir/undelete.log"; }

run_listed() { confirm "$(listed .command)"; }

ui() { curl --fail-with-body --silent --show-error --oauth2-bearer "${address#*#}" "${address%%#*}api/$1"; }

ui_is_ready() { ui status | jq -e '.phase == "ready"'; }

# Makes the requests of the ui's first page, and keeps the first deletion and its plan in the files `row` and `plan`.
open_ui() {
  local address
  await_upload || return
  netsy ui >"$dir/ui.log" 2>&1 &
  pids[ui]=$!
  address="$(within 60 grep '^http://' "$dir/ui.log")" && within 60 ui_is_ready && ui deletions | jq -e '.rows[0]' >"$dir/row" &&
    ui "$(jq -r '"plan?command=undelete&range=\(.range)&at=\(.before.revision)&\(if .is_key then "key" else "prefix" end)=\(.id)"' "$dir/row")" \
      >"$dir/plan"
}

ui_showed_range() { cat "$dir/row" && prints "$(listed .range)" jq -r .range "$dir/row"; }

ui_showed_command() { ui_showed_range && prints "$(listed .command)" jq -r '.command // .refusal' "$dir/plan"; }

# make_mistake INSTALL MISTAKE
make_mistake() {
  check "$name: the team's objects are installed" "$1" || return
  check "$name: another team deletes a Secret" revoke before || return
  sleep $pause_seconds
  objects >"$dir/before" && began="$(revision)" && check "$name: the mistake is made" "$2"
}

# The operator notices after the cluster's next routine deletes, and another team's next deletion is the latest.
notice_later() {
  sleep $pause_seconds
  check "$name: a CronJob and a rolling Deployment delete what they have replaced" controllers_clean_up
  check "$name: the ui opens" open_ui
  check "$name: the other team deletes one more Secret" revoke after || return
  check "$name: the history lists the mistake as one deletion, and then that Secret" list 2 || return
  check "$name: the ui opened on the mistake, with the same command" ui_showed_command || true
}

check_objects() {
  check "$name: all $(wc -l <"$dir/before") objects are as before" within 30 is_as_before || return
  sleep $settle_seconds
  check "$name: $settle_seconds s later, they still are" is_as_before
  check "$name: the other team's Secrets stay deleted" stay_revoked
}

warned_of() { grep 'in the same burst' "$dir/undelete.log" | grep -F "$1"; }

trial_two-teams() {
  make_mistake install_repository prune_beside_billing && notice_later || return
  check "$name: that deletion names both teams' namespaces" prints 'billing shop' listed '.namespaces | join(" ")'
  check "$name: the history of the namespace lists one deletion" list 1 --namespace=shop || return
  check "$name: its command succeeds" run_listed || return
  check "$name: it warned of the other team's Secret" warned_of /secrets/billing/during
  check_objects
}

trial_selection() {
  make_mistake install_release uninstall_release && notice_later || return
  check "$name: undelete --namespace succeeds" confirm 'netsy undelete --namespace shop' || return
  check "$name: the release's ClusterRole is back too" kubectl get clusterrole shop || return
  check_objects && check "$name: helm upgrade works" upgrades
}

install_namespace() { manifest 'global("v1"; "Namespace"; "shop"), app("web", "api")' | create && is_running --selector=app=web; }

reverse() { confirm "$(sed -n 's/^To undo this: //p' "$dir/undelete.log" | tail -n 1)"; }

keeps_newer_object() { in_shop get configmap newer && prints '' in_shop get deployments --ignore-not-found; }

trial_reversal() {
  check "$name: another team deletes a Secret" revoke before || return
  began="$(revision)"
  check "$name: the team's objects are installed" install_namespace && objects >"$dir/before" || return
  check "$name: a revert removes the namespace" confirm "netsy revert --namespace shop --to $began" || return
  check "$name: the command that undoes the revert succeeds" reverse && check_objects || return
  check "$name: the team creates a ConfigMap" in_shop create configmap newer || return
  check "$name: the command that undoes that undo succeeds" reverse || return
  check "$name: it has kept the ConfigMap and its namespace" keeps_newer_object
}

# The garbage collector learns of a new kind only every 30 s, so this first waits until it collects a Db's dependent.
install_owner() {
  install_release && define_dbs && create_db probe && in_shop delete db probe && await_collection probe && create_db pg
}

# create_db NAME: with its password.
create_db() {
  manifest "object(\"example.com/v1\"; \"Db\"; \"$1\")" | create &&
    manifest "object(\"v1\"; \"Secret\"; \"$1-password\") + {stringData: {password: \"$1\"}} |
      .metadata.ownerReferences = [$(in_shop get db "$1" -o json | jq '{apiVersion, kind, controller: true} + (.metadata | {name, uid})')]" |
    create
}

await_collection() { in_shop wait --for=delete --timeout=120s "secret/$1-password"; }

delete_definition() { kubectl delete crd/dbs.example.com && await_collection pg; }

delete_db() { sleep $pause_seconds && began="$(revision)" && in_shop delete db pg && await_collection pg; }

revert_names_password() {
  ! confirm "netsy revert --namespace shop dbs.example.com/pg --to $began" &&
    grep '^not recovered: "/registry/secrets/shop/pg-password"' "$dir/undelete.log"
}

revert_password() { confirm "$(sed -n 's/.*To revert it too: //p' "$dir/undelete.log")"; }

trial_secrets() {
  make_mistake install_owner delete_definition || return
  check "$name: undelete --crd succeeds" confirm 'netsy undelete --crd dbs.example.com' || return
  check "$name: Kubernetes has encrypted the password" has_encrypted_value /registry/secrets/shop/pg-password
  check_objects || return

  check "$name: the Db is deleted" delete_db || return
  check "$name: its revert fails, and names the password" revert_names_password || return
  check "$name: the command that it prints succeeds" revert_password && check_objects || return

  check "$name: the release is uninstalled" uninstall_release || return
  check "$name: undelete --release succeeds" confirm 'netsy undelete --namespace shop --release shop' || return
  check_objects && check "$name: helm upgrade works" upgrades
}

succeeded() { cat "$dir/undelete.log" && ((status == 0)); }

was_named() { ! succeeded && grep -F "the volume \"/registry/persistentvolumes/$1\"" "$dir/undelete.log"; }

# forget CLAIM: leaves a claim that has lost its disk, and its volume, out of the comparison.
forget() { printf '["%s","%s",\n' PersistentVolumeClaim "$1" PersistentVolume "disk-$1" >>"$dir/lost"; }

trial_volumes() {
  local claim status=0
  make_mistake install_database delete_namespace || return
  if [[ "$name" == volumes-gone ]]; then
    notice_later || return
  else
    check "$name: the history lists the mistake as one deletion" list 1 || return
  fi
  run_listed >/dev/null || status=$?

  # A disk that the command has left in danger is destroyed meanwhile.
  sleep $grace_seconds
  for claim in data-pg-0 data-pg-1 idle; do
    if [[ ! -e "$dir/disks/disk-$claim" ]]; then
      check "$name: the disk of $claim is lost, so the command failed and named its volume" was_named "disk-$claim"
      forget $claim
    fi
  done
  [[ -s "$dir/lost" ]] || check "$name: all disks survive, and the command succeeded" succeeded
  check "$name: the objects are as before, with each surviving volume bound and under the policy Delete" is_as_before
  check "$name: the other team's Secrets stay deleted" stay_revoked
  [[ "$name" != volumes-gone ]] || return

  check "$name: a CronJob and a rolling Deployment delete what they have replaced" controllers_clean_up
  check "$name: the ui opens" open_ui && check "$name: the ui opened on the mistake" ui_showed_range
}

trial() {
  local began revoked=()
  touch "$dir/lost"
  check "$name: netsy, the API server and the controllers start" start_cluster || return
  case "$name" in
  volumes-*) trial_volumes ;;
  *) "trial_$name" ;;
  esac
}

PATH="$("$root/scripts/tools.sh" helm | tail -n 1)/bin:$PATH"
run_trials 'two-teams selection reversal secrets volumes-late volumes-gone' "$@"
