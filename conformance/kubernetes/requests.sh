# shellcheck shell=bash
# shellcheck disable=SC2154 # cluster.sh sets `dir`, `pids` and `apiserver_ports`, and each script sets `nodes`.
# Shared by flood.sh and slow-disk.sh: direct requests to an API server, and nodes that renew their Leases.

# A kubelet renews its Lease at this interval, and gives up on a request after as long.
renewal_seconds=10
leases=/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases

# request APISERVER PATH CURL_ARGUMENT...: kubectl would spend more CPU on starting than the servers do on its request.
request() {
  curl --silent --no-progress-meter --cacert "$dir/$1/apiserver.crt" --oauth2-bearer admin "${@:3}" \
    "https://127.0.0.1:${apiserver_ports[$1]}$2"
}

create_leases() {
  jq -n --argjson count "$nodes" 'range(1; $count + 1) | {apiVersion: "coordination.k8s.io/v1", kind: "Lease",
    metadata: {name: "node-\(.)", namespace: "kube-node-lease"}, spec: {holderIdentity: "node-\(.)", leaseDurationSeconds: 40}}' |
    create
}

# start_renewals APISERVER...: uses them in turn, and logs the status and the duration of each renewal.
start_renewals() {
  while sleep 1 && [[ ! -e "$dir/renewals.stop" ]]; do
    request "$1" "$leases/node-[1-$nodes]" --parallel --max-time $renewal_seconds --request PATCH \
      --header 'Content-Type: application/merge-patch+json' --data "{\"spec\": {\"renewTime\": \"$(date -u +%FT%T.%6NZ)\"}}" \
      --output /dev/null --write-out '%{http_code} %{time_total} %{url}\n' || true
    set -- "${@:2}" "$1"
  done >"$dir/renewals.log" 2>&1 &
  pids[renewals]=$!
}

# end_loop NAME: lets the requests in flight finish, so that its log has them.
end_loop() {
  touch "$dir/$1.stop"
  wait "${pids[$1]}"
  unset "pids[$1]"
}

renewals() { wc -l <"$dir/renewals.log"; }

exceeds() { (($("$2") > $1)); }

renewed_on_time() { ! grep -v '^200 ' "$dir/renewals.log"; }

slowest_renewal() { awk '$2 > slowest { slowest = $2 } END { printf "%.2f", slowest }' "$dir/renewals.log"; }
