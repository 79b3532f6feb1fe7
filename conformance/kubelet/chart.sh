# shellcheck shell=bash disable=SC2154 # `run` sets the shared variables.
# The stages of the chart's README. The writer runs on cp1 and connects through the Service.

readme=deploy/helm/netsy/README.md
pods=(netsy-0 netsy-1 netsy-2)

# use_service DIRECTORY: selects the client certificate.
use_service() {
  tls=(--cacert trusted.crt --cert "$1/client-app.crt" --key "$1/client-app.key")
  # shellcheck disable=SC2034 # under_writer reads it.
  writer=("${tls[@]}" https://netsy.default.svc:2379)
}

# The client of whichever CA is current.
use_current() { if [[ -e "$work/home/next" ]]; then use_service next/netsy-certs; else use_service netsy-certs; fi; }

service() { on cp1 etcdctl --endpoints https://netsy.default.svc:2379 "${tls[@]}" "$@"; }

# The server validates more than the types that testing/deploy/check decodes into. It lacks the type ServiceMonitor.
dry_runs() {
  local values
  for values in "$root"/testing/deploy/check/values/*.yaml; do
    on lan helm template netsy deploy/helm/netsy --values "$values" --set serviceMonitor.enabled=false |
      kube apply --dry-run=server -f - || return
  done
}

create_volume() {
  on "$1" mkdir -p /var/lib/volume && kube apply -f - <<EOF
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata: { name: local, annotations: { storageclass.kubernetes.io/is-default-class: "true" } }
provisioner: kubernetes.io/no-provisioner
volumeBindingMode: WaitForFirstConsumer
---
apiVersion: v1
kind: PersistentVolume
metadata: { name: $1 }
spec:
  capacity: { storage: 20Gi }
  accessModes: [ReadWriteOnce]
  storageClassName: local
  local: { path: /var/lib/volume }
  nodeAffinity:
    required: { nodeSelectorTerms: [matchExpressions: [{ key: kubernetes.io/hostname, operator: In, values: [$1] }]] }
EOF
}

ready() {
  within 120 kube rollout status statefulset netsy --timeout=10m &&
    within 400 prints "true true true" kube get pod "${pods[@]}" -o 'jsonpath={.items[*].status.containerStatuses[0].ready}'
}

install_chart() {
  each create_volume &&
    kube create secret generic netsy-bucket --from-literal=AWS_ACCESS_KEY_ID=KEY_ID --from-literal=AWS_SECRET_ACCESS_KEY=SECRET_KEY &&
    types lan "Without cert-manager" 1 "$readme" && types lan "Without cert-manager" 2 "$readme" && ready
}

# The zeros keep kube-proxy from changing machine-wide settings. A hosts entry stands in for cluster DNS.
route_service() {
  local address
  address="$(kube get service netsy -o 'jsonpath={.spec.clusterIP}')" && on cp1 sh -ec "
    sed -i /netsy.default.svc/d /etc/hosts
    echo $address netsy.default.svc >>/etc/hosts
    ! pgrep -x kube-proxy || exit 0
    kube-proxy --kubeconfig admin.conf --proxy-mode nftables --oom-score-adj 0 --conntrack-max-per-core 0 \
      --conntrack-tcp-timeout-established 0 --conntrack-tcp-timeout-close-wait 0 >/var/log/kube-proxy.log 2>&1 &"
}

reach_service() {
  on lan netsy certs client app && on lan cp netsy-certs/ca.crt trusted.crt && route_service && within 120 service put hello world
}

stage_chart-install() {
  use_service netsy-certs
  check "the API server accepts the chart with every set of values" dry_runs &&
    check "helm install: three pods become ready" install_chart &&
    check "a client writes through the Service" reach_service
}

upgrade_chart() {
  on lan helm upgrade netsy deploy/helm/netsy --reuse-values --set image.tag=next && ready &&
    prints "$registry/netsy:next" sort -u <(kube get pod "${pods[@]}" -o 'jsonpath={range .items[*]}{.spec.containers[0].image}{"\n"}{end}')
}

delete_pods() {
  local pod
  for pod in "${pods[@]}"; do kube delete pod "$pod" && ready || return; done
}

stage_chart-upgrade() {
  use_current
  check_writes "helm upgrade: no write is lost, and none waits over 1 s" 1s upgrade_chart
  check_writes "each pod is deleted: no write is lost, and none waits over 1 s" 1s delete_pods
  ready >/dev/null
}

create_next_ca() {
  types_edited lan '1i mkdir next; cd next
    /kubectl/c netsy certs client app' "Without cert-manager" 1 "$readme" &&
    on lan sh -ec 'cp netsy-certs/ca.crt old-ca.crt; cp next/netsy-certs/ca.crt new-ca.crt; cat old-ca.crt new-ca.crt >trusted.crt'
}

trust_both() { types lan "Replace the CA" 1 "$readme" && ready; }

# Replacing the Secret has the effect of a new issuer: the pods' own ca.crt changes with their certificates.
issue_from_next_ca() {
  local files=("$work"/home/next/netsy-certs/{ca.crt,node-*})
  kube create secret generic netsy-tls "${files[@]/#/--from-file=}" --dry-run=client -o json | kube replace -f - &&
    types lan "Replace the CA" 2 "$readme" && ready
}

old_client_is_refused() {
  use_service netsy-certs
  ! service get hello || return
  use_service next/netsy-certs
  service get hello
}

trust_next_only() { types lan "Replace the CA" 3 "$readme" && within 300 old_client_is_refused; }

stage_chart-ca() {
  use_service netsy-certs
  check "a second CA is created" create_next_ca &&
    check_writes "the pods trust both CAs" 0 trust_both &&
    check_writes "they get certificates from the new CA" 0 issue_from_next_ca &&
    check "they stop trusting the old CA" trust_next_only
}

# kill_pod NODE [wipe]: returns once the process is gone. Stopping it first keeps the kubelet from restarting it on the old disk.
kill_pod() {
  local pid
  pid="$(on "$1" pgrep -fx '/usr/bin/netsy server')" && on "$1" kill -STOP "$pid" || return
  [[ -z "${2:-}" ]] || wipe "$1" || return
  on "$1" kill -KILL "$pid" && within 120 on "$1" test ! -e "/proc/$pid"
}

wipe() { on "$1" find /var/lib/volume -mindepth 1 -delete; }

# The kubelet reports a killed pod as ready for a moment, so this asks the new process.
recovered() {
  local address
  address="$(kube get pods -l app.kubernetes.io/instance=netsy --field-selector "spec.nodeName=$1" -o 'jsonpath={.items[0].status.podIP}')" &&
    within 400 on "$1" curl --fail --silent --show-error --max-time 20 "http://$address:8080/readyz"
}

loses_disk() { kill_pod "$1" wipe && recovered "$1"; }

all_are_killed() { together kill_pod && each recovered && ready; }

# scale_to_zero_and_back [wipe]
scale_to_zero_and_back() {
  kube scale statefulset netsy --replicas=0 && within 400 prints "" kube get pod "${pods[@]}" --ignore-not-found || return
  [[ -z "${1:-}" ]] || each wipe || return
  kube scale statefulset netsy --replicas=3 && ready
}

stage_chart-faults() {
  use_current
  check_writes "3 to 0 to 3 pods: no write is lost" 0 scale_to_zero_and_back &&
    check_writes "the same with empty volumes" 0 scale_to_zero_and_back wipe &&
    check_writes "each pod is killed and loses its volume" 0 each loses_disk &&
    check_writes "all pods are killed at once" 0 all_are_killed
}

stage_chart-uninstall() { check "helm uninstall" types lan Uninstall 1 "$readme"; }
