# shellcheck shell=bash disable=SC2154 # `run` sets the shared variables.
# The stages of docs/kubeadm.md, except migration.

use_members() {
  # shellcheck disable=SC2034 # under_writer reads it.
  writer=("${etcd_tls[@]}" https://192.0.2.{1,2,3}:2379)
}

# configure SERVER: writes kubeadm.yaml for netsy, or for kubeadm's own etcd.
configure() {
  local filter=""
  # shellcheck disable=SC2016 # `$` is sed's last line.
  [[ "$1" == netsy ]] || filter='/^etcd:/,$d'
  { cat "$here/kubeadm.yaml" && block docs/kubeadm.md Install 1 | sed "$filter"; } >"$work/home/kubeadm.yaml"
}

init() {
  rm -rf "$work/batches"
  configure "$1" && types cp1 Install 2 && on cp1 cp /etc/kubernetes/admin.conf .
}

refuses_untrusted_clients() {
  local get=(on cp1 etcdctl --cacert "$pki/ca.crt" get key) api=/etc/kubernetes/pki/apiserver
  within 60 "${get[@]}" --cert $api-etcd-client.crt --key $api-etcd-client.key && ! "${get[@]}" &&
    ! "${get[@]}" --cert $api-kubelet-client.crt --key $api-kubelet-client.key
}

key_is_private() {
  local shared
  shared="$(kube get configmaps,pods --all-namespaces -o yaml)" && [[ "$shared" == *NETSY_STORAGE_URL* && "$shared" != *SECRET_KEY* ]] &&
    on cp1 grep -q SECRET_KEY "$pki/bucket-credentials"
}

# kill_member NODE [SIGNAL]: returns once the kubelet has started another.
kill_member() {
  local pid
  pid="$(member_pid "$1")" && on "$1" kill "-${2:-KILL}" "$pid" && within 120 on "$1" test ! -e "/proc/$pid" &&
    within 400 ctl "$1" endpoint health
}

restarts_alone() { kill_member cp1 && keeps cp1; }

stage_init() {
  check "every node gets the bucket's key" each types "Give each node the bucket's key" 1 &&
    check "kubeadm init" init netsy &&
    check "netsy passes the kubelet's probes" runs cp1 netsy/etcd:3.7.0 &&
    check "no ConfigMap or pod shows the bucket's key" key_is_private &&
    check "clients need a certificate from the etcd CA" refuses_untrusted_clients &&
    check "the API server stores objects" writes cp1 initial &&
    check "they survive a kill of the only member" restarts_alone
}

join() {
  local command
  command="$(types cp1 Join 1)" && on "$1" sh -c "$command --ignore-preflight-errors=SystemVerification"
}

nodes_are_ready() {
  within 300 kube wait --for=condition=Ready node "${nodes[@]}" &&
    within 60 kube patch node "${nodes[@]}" --type=merge -p '{"spec": {"taints": null}}'
}

stage_join() {
  check "cp2: kubeadm join" join cp2 &&
    check "cp3: kubeadm join" join cp3 &&
    check "the nodes are ready" nodes_are_ready &&
    check "every API server has the existing objects" each keeps || return
  check "every member lists three voters by name" members_are "${nodes[@]}"
  return 0
}

available() { within 300 prints "$1 $1" kube get deployment sleep -o 'jsonpath={.status.replicas} {.status.availableReplicas}'; }

deploy() { kube create deployment sleep --image="$registry/pause:3.10.1" --replicas=3 && available 3; }

scale() { within 120 kube scale deployment sleep --replicas="$1" && available "$1"; }

stage_deployment() {
  check "a Deployment runs three pods" deploy && check "it scales to one" scale 1
}

# Prints how often the node's API server has filled its cache of ConfigMaps, which it does again when its watch breaks.
relists() { api "$1" get --raw /metrics | grep '^apiserver_watch_cache_initializations_total.*"configmaps"'; }

events() { jq -r '.type + " " + .object.metadata.name' "$work/watch.json"; }

# fails_over VICTIM SURVIVOR: a watch through the victim's API server must see the writes through the survivor's.
fails_over() {
  local watch killer status=0 path="/api/v1/namespaces/default/configmaps?labelSelector=batch=failover" from
  from="$(api "$1" get --raw "$path" | jq -r .metadata.resourceVersion)" &&
    watch="$(on lan sh -c "kubectl --server=https://$(address "$1"):6443 get --raw '$path&watch=1&resourceVersion=$from' \
      >$work/watch.json 2>&1 & echo \$!")" || return
  kill_member "$1" &
  killer=$!
  writes "$2" failover && wait "$killer" && within 120 prints "$(printf 'ADDED failover-%s\n' {10..29})" events || status=1
  on lan kill "$watch" && return "$status"
}

hashes_agree() {
  local revision
  revision="$(ctl cp1 get key -w json | jq .header.revision)" &&
    ctl cp1 endpoint hashkv --cluster --rev "$revision" -w json | jq -e 'length == 3 and (map(.HashKV.hash) | unique | length == 1)'
}

compacted() { [[ "$(ctl "$1" get key --rev 2 --consistency s 2>&1)" == *"has been compacted"* ]]; }

event_expires() {
  kube create -f - <<<'{"apiVersion": "v1", "kind": "Event", "metadata": {"name": "brief"}, "involvedObject": {"namespace": "default"}}' &&
    kube get event brief && within 300 prints "" kube get event brief --ignore-not-found
}

stage_failover() {
  local victim caches
  use_members
  victim="$(within 60 leader)" && caches="$(each relists)" &&
    check_writes "the Primary is killed: no write is lost, and a watch sees each once and in order" 0 \
      fails_over "$victim" "cp$((${victim#cp} % 3 + 1))" &&
    check "every API server keeps its objects" each keeps &&
    check "no API server had to list again" prints "$caches" each relists &&
    check "the members have the same HashKV" within 120 hashes_agree &&
    check "the API servers' compactions reach every member" within 300 each compacted &&
    check "an event expires" event_expires
}

snapshot_has_objects() {
  types cp1 "Backup jobs" 1 && on cp1 etcdutl snapshot status backup.db -w json | jq -e '.totalKey > 100'
}

stage_backup() {
  check "a backup job runs etcdctl and etcdutl in the pod" snapshot_has_objects &&
    check "the pod can write to /tmp" kube --namespace kube-system exec etcd-cp1 -- etcdctl "${etcd_tls[@]}" snapshot save /tmp/backup.db
}

# serial NODE PORT: of the certificate that the member presents.
serial() {
  { on "$1" openssl s_client -connect "$(address "$1"):$2" -cert "$pki/peer.crt" -key "$pki/peer.key" </dev/null 2>/dev/null || true; } |
    openssl x509 -noout -serial
}

renews() {
  local pid before
  pid="$(member_pid "$1")" && before="$(serial "$1" 2379)" && types "$1" "Renew certificates" 1 &&
    within 60 prints "$(on "$1" openssl x509 -noout -serial -in "$pki/server.crt")" serial "$1" 2379 &&
    within 60 prints "$(on "$1" openssl x509 -noout -serial -in "$pki/peer.crt")" serial "$1" 2380 &&
    [[ "$(serial "$1" 2379)" != "$before" ]] && prints "$pid" member_pid "$1"
}

stage_renew() {
  use_members
  check_writes "members present renewed certificates without a restart" 0 each renews &&
    check "the API server stores objects" writes cp2 renewed
}

# The cluster has no CoreDNS, which kubeadm checks all the same.
upgrade() {
  types_edited cp1 's/--yes/& --ignore-preflight-errors=CoreDNSUnsupportedPlugins,CoreDNSMigration/' Upgrade 1 &&
    types cp2 Upgrade 2 && types cp3 Upgrade 2
}

stage_upgrade() {
  use_members
  check_writes "kubeadm upgrade changes the image and loses no write" 0 upgrade &&
    check "every member runs the new image" each runs netsy/etcd:3.7.1 &&
    check "every API server keeps its objects" each keeps &&
    check "the Deployment scales" scale 2
}

# lead NODE
lead() {
  is_leader "$1" && return
  ctl "$(leader)" move-leader "$(ctl "$1" endpoint status | cut -d , -f 2 | tr -d ' ')" && is_leader "$1"
}

reset() { types "$1" Reset 1 && within 120 on "$1" sh -c '! pgrep -x etcd'; }

# The kubelet starts the member of a new cluster, on the prefix of the old one.
old_prefix_is_refused() {
  local phase
  configure netsy && types cp1 "Give each node the bucket's key" 1 || return
  for phase in "certs all" "kubeconfig all" "etcd local" kubelet-start; do
    on cp1 sh -c "kubeadm init phase $phase --config kubeadm.yaml" || return
  done
  within 300 logs cp1 "trusted other CAs" && reset cp1
}

stage_reset() {
  check "cp3 becomes the Primary" within 60 lead cp3 &&
    check "cp3: kubeadm reset" reset cp3 &&
    check "two voters remain" members_are cp1 cp2 &&
    check "they accept writes" writes cp2 two &&
    check "cp2: kubeadm reset" reset cp2 &&
    check "one voter remains" members_are cp1 &&
    check "it accepts writes" writes cp1 one &&
    check "it has every object" keeps cp1 &&
    check "cp1: kubeadm reset" reset cp1 &&
    check "a new cluster refuses the old prefix" old_prefix_is_refused
}
