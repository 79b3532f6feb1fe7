#!/usr/bin/env bash
# Copies a deleted namespace to another cluster with `netsy get -o yaml` and `kubectl apply`. See README.md.
#
# Usage: conformance/kubernetes/copy.sh
#        NETSY_BIN=PATH   the netsy binary; default: target/debug/netsy
# shellcheck disable=SC2329 # Functions are called through `check`.
set -euo pipefail

# shellcheck source=conformance/kubernetes/cluster.sh
source "$(dirname "${BASH_SOURCE[0]}")/cluster.sh"

in_shop() { kubectl --namespace=shop "$@"; }

definition() {
  jq -n '{apiVersion: "apiextensions.k8s.io/v1", kind: "CustomResourceDefinition", metadata: {name: "dbs.example.com"},
    spec: {group: "example.com", scope: "Namespaced", names: {plural: "dbs", kind: "Db"}, versions: [{name: "v1", served: true,
      storage: true, schema: {openAPIV3Schema: {type: "object", "x-kubernetes-preserve-unknown-fields": true}}}]}}'
}

# What the team declares.
manifests() {
  jq -n '
    def object($version; $kind; $name): {apiVersion: $version, kind: $kind, metadata: {name: $name, namespace: "shop"}};
    def pod: {containers: [{name: "app", image: "app:1"}]};
    def runs($name): {selector: {matchLabels: {app: $name}}, template: {metadata: {labels: {app: $name}}, spec: pod}};
    def job: {template: {spec: (pod + {restartPolicy: "Never"})}};
    def claim: {accessModes: ["ReadWriteOnce"], resources: {requests: {storage: "1Gi"}}};
    {apiVersion: "v1", kind: "Namespace", metadata: {name: "shop", labels: {team: "shop"}}},
    object("v1"; "ServiceAccount"; "app"),
    object("v1"; "ConfigMap"; "settings") + {data: {file: "on\n  indented\n", flag: "no"}, binaryData: {bytes: "/wA="}},
    object("v1"; "Secret"; "login") + {data: {password: "/3NlY3JldA=="}},
    object("v1"; "Secret"; "token") * {type: "kubernetes.io/service-account-token",
      metadata: {annotations: {"kubernetes.io/service-account.name": "app"}}},
    object("v1"; "PersistentVolumeClaim"; "uploads") + {spec: claim},
    object("apps/v1"; "Deployment"; "web") + {spec: (runs("web") + {replicas: 2})},
    object("apps/v1"; "DaemonSet"; "agent") + {spec: runs("agent")},
    object("apps/v1"; "StatefulSet"; "pg") + {spec: (runs("pg") + {volumeClaimTemplates: [{metadata: {name: "data"}, spec: claim}]})},
    object("batch/v1"; "Job"; "import") + {spec: job},
    object("batch/v1"; "CronJob"; "report") + {spec: {schedule: "0 0 1 1 *", suspend: true, jobTemplate: {spec: job}}},
    object("v1"; "Pod"; "debug") + {spec: (pod + {serviceAccountName: "app"})},
    object("v1"; "Service"; "web") + {spec: {type: "LoadBalancer", externalTrafficPolicy: "Local", selector: {app: "web"},
      ports: [{name: "http", port: 80}, {name: "https", port: 443, nodePort: 30043}]}},
    object("v1"; "Service"; "pg") + {spec: {clusterIP: "None", selector: {app: "pg"}, ports: [{port: 5432}]}},
    object("autoscaling/v2"; "HorizontalPodAutoscaler"; "web") +
      {spec: {scaleTargetRef: {apiVersion: "apps/v1", kind: "Deployment", name: "web"}, minReplicas: 2, maxReplicas: 3}},
    object("policy/v1"; "PodDisruptionBudget"; "web") + {spec: {minAvailable: "50%", selector: {matchLabels: {app: "web"}}}},
    object("networking.k8s.io/v1"; "Ingress"; "web") + {spec: {defaultBackend: {service: {name: "web", port: {number: 80}}}}},
    object("networking.k8s.io/v1"; "NetworkPolicy"; "closed") + {spec: {podSelector: {}}},
    object("rbac.authorization.k8s.io/v1"; "Role"; "reader") + {rules: [{apiGroups: [""], resources: ["pods"], verbs: ["get"]}]},
    object("rbac.authorization.k8s.io/v1"; "RoleBinding"; "reader") + {subjects: [{kind: "ServiceAccount", name: "app"}],
      roleRef: {apiGroup: "rbac.authorization.k8s.io", kind: "Role", name: "reader"}},
    object("example.com/v1"; "Db"; "main") + {spec: {size: 3}},
    object("v1"; "ResourceQuota"; "quota") + {spec: {hard: {pods: "20", services: "5"}}}'
}

# volume NAME: the claim `uploads` and the StatefulSet's claim each bind one.
volume() {
  jq -n --arg name "$1" '{apiVersion: "v1", kind: "PersistentVolume", metadata: {name: $name},
    spec: {capacity: {storage: "1Gi"}, accessModes: ["ReadWriteOnce"], csi: {driver: "example.com", volumeHandle: $name}}}'
}

# start_cluster NAME SERVICE_RANGE NODE_PORT_RANGE
start_cluster() {
  dir="$work/$name/$1"
  mkdir "$dir" && NETSY_STORAGE_URL="file://$dir/bucket" start_store --name="$1" &&
    start_kubernetes --service-cluster-ip-range="$2" --service-node-port-range="$3" && kubectl create -f <(volume "$1-a" && volume "$1-b") &&
    within 60 kubectl get serviceaccount default
}

stop_cluster() {
  local process
  for process in "${!pids[@]}"; do crash "${pids[$process]}"; done
  pids=()
}

count() { in_shop get "$@" -o name | wc -l; }

# Two Pods of the Deployment, one each of the StatefulSet and the Job, and the bare one.
is_running() {
  within 60 prints 5 count pods && within 60 prints "Bound Bound" in_shop get persistentvolumeclaims -o 'jsonpath={..phase}' &&
    within 60 prints 2 count endpoints
}

install() {
  definition | create && within 60 kubectl get dbs && manifests | kubectl apply -f - && is_running &&
    in_shop create --raw /api/v1/namespaces/shop/pods/debug/binding -f <(jq -n '{metadata: {name: "debug"}, target: {name: "old-node"}}')
}

is_uploaded() { curl --fail --silent --show-error $kubernetes_store/status | jq -e --argjson revision "$1" '.bucket.revision >= $revision'; }

# No kubelet would confirm that the bound Pod has stopped.
delete_namespace() {
  before="$(date -u +%FT%T.%3NZ)" && in_shop delete pod debug --force && kubectl delete namespace shop --timeout=120s &&
    within 30 is_uploaded "$(revision)"
}

# get ARGUMENT...: reads the first cluster's bucket, which no process serves any more.
get() { netsy get --bucket="$work/$name/old/bucket" --at="$before" -o yaml "$@"; }

apply_copy() {
  get crd/dbs.example.com | kubectl apply -f - && within 60 kubectl get dbs &&
    get --namespace=shop --show-secrets >"$dir/copy.yaml" && kubectl apply -f "$dir/copy.yaml"
}

names() { kubectl apply --dry-run=client -o name -f - | sort; }

has_only_declared_objects() { diff <(manifests | names) <(names <"$dir/copy.yaml"); }

# Under its own name, kubectl would also rewrite its annotation.
has_declared_content() { manifests | kubectl diff --server-side --force-conflicts --field-manager=team -f -; }

has_nothing_assigned() {
  ! grep -E '^ *(- )?(uid|resourceVersion|status|ownerReferences|finalizers|nodeName|volumeName|clusterIPs|healthCheckNodePort|token):' \
    "$dir/copy.yaml" && ! grep -E 'controller-uid|kube-api-access|192\.0\.2\.' "$dir/copy.yaml" &&
    prints 'nodePort: 30043' grep -o 'nodePort: .*' "$dir/copy.yaml"
}

trial() {
  check "$name: the first cluster starts" start_cluster old 192.0.2.0/24 30000-31000 || return
  check "$name: the team's objects are installed" install || return
  check "$name: the namespace is deleted" delete_namespace || return
  stop_cluster
  check "$name: a cluster with other addresses starts" start_cluster new 198.51.100.0/24 30000-30050 || return
  check "$name: kubectl applies the namespace as it was" apply_copy || return
  check "$name: the copy has exactly the declared objects" has_only_declared_objects
  check "$name: the copy has nothing that the first cluster assigned" has_nothing_assigned
  check "$name: the objects have their declared content" has_declared_content
  check "$name: the controllers create the Pods, and bind the claims" is_running
}

run_trials namespace "$@"
