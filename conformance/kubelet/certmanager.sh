# shellcheck shell=bash disable=SC2154 # `run` sets the shared variables.
# cert-manager on `lan`, and its CSI driver on every node. They run as processes, because there are no images.

# Not optimized, which shortens the build. The driver refuses to register without a version.
build_cert_manager() {
  local version=github.com/cert-manager/csi-driver/internal/version.AppVersion=test
  local go_build=(go build -C "$here/certmanager" -buildvcs=false '-gcflags=all=-N -l -dwarf=false' "-ldflags=-s -w -X $version")
  CGO_ENABLED=0 "${go_build[@]}" -o "$work/bin/certmanager" . &&
    CGO_ENABLED=0 "${go_build[@]}" -o "$work/bin/csi-driver" github.com/cert-manager/csi-driver/cmd &&
    CGO_ENABLED=0 "${go_build[@]}" -o "$work/bin/" github.com/kubernetes-csi/node-driver-registrar/cmd/csi-node-driver-registrar
}

# module NAME: prints the directory of one of cert-manager's modules.
module() { go list -C "$here/certmanager" -m -f '{{.Dir}}' "github.com/cert-manager/$1"; }

# The chart's webhooks, with the CA that cert-manager's injector would add.
register_webhooks() {
  # Helm refuses a chart whose dependencies are missing. The module lacks them, and the webhooks do not need them.
  local chart="$work/cert-manager-chart"
  cp -rT --no-preserve=mode "$(module cert-manager)/deploy/charts/cert-manager" "$chart" &&
    sed -i '/^dependencies:/,/^$/d' "$chart/Chart.yaml" || return

  on lan helm template cert-manager "$chart" --kube-version "$kubernetes" \
    --set "webhook.url.host=${store%:*}:6443" --show-only=templates/webhook-{mutating,validating}-webhook.yaml |
    sed "/^ *clientConfig:/a\\      caBundle: $(base64 --wrap=0 "$work/home/webhook/ca.crt")" | kube apply -f -
}

start_controllers() {
  local definition
  for definition in "$(module cert-manager)"/deploy/crds/*.yaml; do kube apply --server-side -f "$definition" || return; done
  on lan sh -ec "
    netsy certs ca --cluster-id webhook --dir webhook
    netsy certs node webhook --host ${store%:*} --dir webhook
    certmanager admin.conf webhook/node-webhook.crt webhook/node-webhook.key >/var/log/cert-manager.log 2>&1 &" &&
    register_webhooks
}

# Only the webhook knows this rule.
webhook_validates() {
  local output
  ! output="$(kube create --dry-run=server -f - 2>&1 <<<'{"apiVersion": "cert-manager.io/v1", "kind": "Certificate",
    "metadata": {"name": "nameless"}, "spec": {"secretName": "a", "issuerRef": {"name": "a"}}}')" && grep 'denied the request' <<<"$output"
}

# The driver takes its data directory relative to /.
start_csi_driver() {
  local socket=/var/lib/kubelet/plugins/cert-manager/csi.sock
  on "$1" sh -ec "
    mkdir -p ${socket%/*} /var/lib/cert-manager
    cd /
    csi-driver --node-id $1 --endpoint unix://$socket --data-root var/lib/cert-manager >/var/log/csi-driver.log 2>&1 &
    csi-node-driver-registrar --csi-address $socket --kubelet-registration-path $socket \
      --plugin-registration-path /var/lib/kubelet/plugins_registry >/var/log/csi-registrar.log 2>&1 &" &&
    within 120 prints csi.cert-manager.io kube get csinode "$1" -o 'jsonpath={.spec.drivers[*].name}'
}

install_csi_driver() {
  on lan helm template "$(module csi-driver)/deploy/charts/csi-driver" --show-only templates/csidriver.yaml | kube apply -f - &&
    each start_csi_driver
}

stage_cert-manager() {
  check "cert-manager starts" start_controllers &&
    check "its webhook refuses an invalid Certificate" within 120 webhook_validates &&
    check "its CSI driver registers on every node" install_csi_driver
}
