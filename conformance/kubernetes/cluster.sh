# shellcheck shell=bash
# Shared by the scripts of this directory: `netsy etcd` under kube-apiserver and its controllers, without kubelets.

# shellcheck source=conformance/clients/common.sh
source "$(dirname "${BASH_SOURCE[0]}")/../clients/common.sh"
# shellcheck source=conformance/migration/kubernetes.sh
source "$root/conformance/migration/kubernetes.sh"

binary="$(realpath -m "${NETSY_BIN:-$root/target/debug/netsy}")"
declare -A pids=()
# Further flags of kube-controller-manager.
controller_flags=()

revision() { curl --fail --silent --show-error -d '{"key":"AA=="}' $kubernetes_store/v3/kv/range | jq -er .header.revision; }

create() { kubectl create --validate=false -f -; }

define_dbs() {
  jq -n '{apiVersion: "apiextensions.k8s.io/v1", kind: "CustomResourceDefinition", metadata: {name: "dbs.example.com"},
    spec: {group: "example.com", scope: "Namespaced", names: {plural: "dbs", kind: "Db"},
      versions: [{name: "v1", served: true, storage: true, schema: {openAPIV3Schema: {type: "object"}}}]}}' | create &&
    within 60 kubectl get dbs
}

# encryption_flag RESOURCES: prints the flag with which an API server encrypts those.
encryption_flag() {
  jq -n --arg resources "$1" --arg secret "$(openssl rand -base64 32)" '{apiVersion: "apiserver.config.k8s.io/v1",
    kind: "EncryptionConfiguration",
    resources: [{resources: [$resources], providers: [{aescbc: {keys: [{name: "key", secret: $secret}]}}]}]}' >"$dir/encryption.json" &&
    echo "--encryption-provider-config=$dir/encryption.json"
}

has_encrypted_value() {
  jq -n --arg key "$1" '{key: $key | @base64}' | curl --fail --silent --show-error -d @- $kubernetes_store/v3/kv/range |
    jq -e '.kvs[0].value | @base64d | startswith("k8s:enc:aescbc:")'
}

# start_store FLAG...
start_store() {
  "$binary" etcd --data-dir="$dir/data" "$@" >"$dir/netsy.log" 2>&1 &
  pids[netsy]=$!
  within 60 revision || ! tail -n 4 "$dir/netsy.log"
}

# start_kubernetes APISERVER_FLAG...
start_kubernetes() {
  echo admin,admin,admin,system:masters >"$dir/tokens" && openssl genrsa -out "$dir/sa.key" 2048 && start_apiserver cached "$@" &&
    kubectl config set-cluster test --server="https://127.0.0.1:${apiserver_ports[cached]}" \
      --certificate-authority="$dir/cached/apiserver.crt" &&
    kubectl config set-credentials admin --token=admin && kubectl config set-context test --cluster=test --user=admin &&
    kubectl config use-context test || return
  kube-controller-manager --kubeconfig="$KUBECONFIG" --secure-port=0 --leader-elect=false --kube-api-qps=200 --kube-api-burst=200 \
    --service-account-private-key-file="$dir/sa.key" --root-ca-file="$dir/cached/apiserver.crt" "${controller_flags[@]}" \
    >"$dir/controllers.log" 2>&1 &
  pids[controllers]=$!
}

# run_trials 'KNOWN...' NAME...: calls `trial` for each name, or for all known ones, with `name` set and `dir` empty.
run_trials() {
  local known process script="${0##*/}"
  read -ra known <<<"$1"
  shift
  (($# > 0)) || set -- "${known[@]}"
  for name; do
    grep -qxFe "$name" < <(printf '%s\n' "${known[@]}") || die "unknown trial '$name': choose from ${known[*]}"
  done
  [[ -x "$binary" ]] || die "$binary does not exist: build netsy, or set NETSY_BIN"
  need curl flock ip jq openssl setpriv unshare
  mkdir -p "$tools"
  conda_forge kubernetes-server "$kubernetes"
  conda_forge kubernetes-client "$kubernetes"
  isolate "${script%.sh}" "$@"
  # netsy would warn of it.
  unset NETSY_ISOLATED
  mkdir "$work/bin"
  ln -s "$binary" "$work/bin/netsy"
  PATH="$work/bin:$PATH"

  for name; do
    dir="$work/$name"
    mkdir "$dir"
    export KUBECONFIG="$dir/kubeconfig" KUBECACHEDIR="$dir/cache" NETSY_STORAGE_URL="file://$dir/bucket"
    # `check` has reported a failure.
    trial || true
    for process in "${!pids[@]}"; do crash "${pids[$process]}" 2>/dev/null || true; done
    pids=()
  done
  summarize
}
