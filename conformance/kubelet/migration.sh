# shellcheck shell=bash disable=SC2154 # `run` sets the shared variables.
# The stages that move a cluster from kubeadm's etcd to netsy and back.

stage_init-etcd() {
  check "kubeadm init, with its own etcd" init etcd &&
    check "etcd passes the kubelet's probes" runs cp1 etcd:3.6.5-0 &&
    check "the API server stores objects" writes cp1 initial
}

# netsy renames the directory.
etcd_files() { on "$1" sh -c 'cd /var/lib/etcd && { cd member.etcd 2>/dev/null || cd member; } && find . -type f -exec sha256sum {} + | sort'; }

# The earlier stages have used the manual's prefix.
start_netsy() { types_edited "$1" s:/prod:/migrated: "Migrate from etcd" 3; }

# record SERVER [PREFIX]: afterwards, the cluster's configuration names netsy's prefix or does not.
record() {
  local expected=0
  [[ "$1" != netsy ]] || expected=1
  configure "$1" && sed -i "s:/prod:/${2:-migrated}:" "$work/home/kubeadm.yaml" && types cp1 "Migrate from etcd" 5 &&
    prints "$expected" jq '[.data[] | select(contains("/migrated"))] | length' <(kube --namespace kube-system get configmap kubeadm-config -o json)
}

# serves IMAGE BATCH REPLICAS
serves() {
  check "every member runs $1" each runs "$1" &&
    check "every member lists three voters by name" members_are "${nodes[@]}" &&
    check "every object keeps its UID, resource version and data" each keeps &&
    check "the API server stores objects" writes cp3 "$2" &&
    check "the Deployment scales" scale "$3"
}

stage_migrate() {
  local files
  check "every node gets the bucket's key" each types "Give each node the bucket's key" 1 &&
    check "the API servers stop" together types "Migrate from etcd" 1 &&
    check "etcd stops" together types "Migrate from etcd" 2 &&
    files="$(each etcd_files)" && [[ -n "$files" ]] &&
    check "the manifests get netsy's image" each start_netsy &&
    check "netsy becomes healthy, and the API servers start" together types "Migrate from etcd" 4 &&
    serves netsy/etcd:3.7.0 migrated 3 &&
    check "kubeadm records the change" record netsy &&
    check "etcd's files are unchanged" prints "$files" each etcd_files
}

stage_return() {
  check "the API servers stop" together types "Migrate from etcd" 1 &&
    check "etcdctl saves a snapshot" types cp1 "Return to etcd" 1 &&
    check "netsy stops" together types "Migrate from etcd" 2 &&
    check "etcdutl 3.6 restores the snapshot" each types "Return to etcd" 2 &&
    check "etcd becomes healthy, and the API servers start" together types "Migrate from etcd" 4 &&
    serves etcd:3.6.5-0 returned 1 &&
    check "kubeadm records the change" record etcd
}
