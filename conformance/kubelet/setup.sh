# shellcheck shell=bash disable=SC2154 # `run` sets the shared variables.
# The Kubernetes setup of docs/setups.md, with cert-manager, on a store that enforces the manual's policies.
# Secrets with the identities' keys stand in for the IAM roles.

setups=docs/setups.md
enter_setup='1i cd netsy-setup'
undo="Test the backup and undo a delete"
drill="Drill: restore the pods"
app_tls=(--cacert netsy-setup/ca.crt --cert netsy-setup/tls.crt --key netsy-setup/tls.key)

# in_store COMMAND: runs a function of the store on `lan`.
in_store() { on lan bash -c "source $root/conformance/clients/common.sh; source $root/conformance/seaweedfs/store.sh; $1"; }

# credentials IDENTITY
credentials() { printf '%s\n' "AWS_ACCESS_KEY_ID=$1_KEY_ID" "AWS_SECRET_ACCESS_KEY=$1_SECRET_KEY" "AWS_ENDPOINT_URL=http://${store%:*}:8333"; }

start_store() {
  in_store "store_start /var/log/store $root/docs/security.md prod" &&
    credentials NODES | kube create secret generic nodes --from-env-file=/dev/stdin &&
    credentials BACKUP | kube create secret generic backup --from-env-file=/dev/stdin
}

renew_volumes() {
  kube delete persistentvolumeclaims --all && kube delete persistentvolumes --all && each create_volume && each wipe
}

write_setup() {
  types lan "Before you start" 1 "$setups" &&
    block "$setups" "Install the chart" 2 | sed "s|REPOSITORY|$registry/netsy|; s/TAG/next/" >"$work/home/netsy-setup/values.yaml" &&
    block "$setups" "Connect a client" 1 >"$work/home/netsy-setup/client.yaml" &&
    types_edited lan "$enter_setup" "Install the chart" 3 "$setups"
}

install_setup() {
  local secrets='envFrom[0].secretRef.name=nodes,backup.envFrom[0].secretRef.name=backup'
  renew_volumes && block "$readme" "Create the CA" 1 | kube apply -f - &&
    types_edited lan "$enter_setup
      s/CLONE/../; /^helm/s/\$/ --set '$secrets'/" "Install the chart" 4 "$setups"
}

# A forwarding ends with its pod, so each use starts a new one.
# shellcheck disable=SC2016 # The inner shell expands these.
forward() {
  on lan sh -c '[ ! -e forward.pid ] || kill "$(cat forward.pid)"
    rm -f forward.log
    kubectl port-forward service/netsy 2379 >forward.log 2>&1 &
    echo $! >forward.pid' && within 60 grep -q 'Forwarding from 127' "$work/home/forward.log"
}

# connect_client [SED_SCRIPT]
connect_client() {
  forward && types_edited lan "$enter_setup
    ${1:-}" "Connect a client" 2 "$setups"
}

is_uploaded() { kube exec netsy-0 -- netsy get hello --at latest | grep world; }

backs_up() { within 60 is_uploaded && types lan "$undo" 1 "$setups" && kube logs job/first-backup | grep 'reaches revision'; }

undo_delete() {
  types_edited lan "$enter_setup; $(block "$setups" "Connect a client" 2 | grep ^export)" "$undo" 2 "$setups" | grep -x world
}

shorten_certificates() {
  on lan helm upgrade netsy deploy/helm/netsy --reuse-values --set tls.certManager.duration=60s,tls.certManager.renewBefore=40s && ready
}

# Only a pod that has reloaded its server certificate passes the handshake once the first one has expired.
outlive_certificates() {
  local pod address
  for pod in "${pods[@]}"; do
    address="$(kube get pod "$pod" -o 'jsonpath={.status.podIP}')" &&
      openssl x509 -out "$work/$pod.crt" -in <(on lan openssl s_client -connect "$address:2379" </dev/null 2>/dev/null) || return
  done
  for pod in "${pods[@]}"; do
    address="$(kube get pod "$pod" -o 'jsonpath={.status.podIP}')" && within 120 has_expired "$work/$pod.crt" &&
      on lan curl --fail --silent --show-error "${app_tls[@]}" --connect-to "localhost:2379:$address:2379" \
        --data '{"key": "aGVsbG8="}' https://localhost:2379/v3/kv/range || return
  done
  prints "0 0 0" kube get pod "${pods[@]}" -o 'jsonpath={.items[*].status.containerStatuses[0].restartCount}'
}

has_expired() { ! openssl x509 -checkend 0 -in "$1"; }

# The new pod and the others connect with renewed certificates on both sides.
replace_pod() { kube delete pod netsy-1 && ready; }

# A new Kubernetes cluster has neither the CA nor the client's certificate.
lose_everything() {
  types lan "$drill" 1 "$setups" && block "$readme" "Create the CA" 1 | kube delete -f - &&
    kube delete certificate netsy-app && kube delete secret netsy-ca netsy-app && in_store store_lose_bucket
}

restore_backup() {
  types_edited lan "$enter_setup; export $(credentials RESTORE | xargs) AWS_ALLOW_HTTP=true AWS_REGION=eu-central-1" "$drill" 2 "$setups"
}

reads_restored_key() { connect_client 's/^etcdctl put .*/etcdctl get hello/' | grep -x world; }

stage_chart-setup() {
  check "SeaweedFS starts with the manual's policies" start_store &&
    check "the values and the wrapping key are written" write_setup &&
    check "three encrypting pods start with cert-manager's certificates" install_setup &&
    check "a client writes through a forwarded port" connect_client &&
    check "the backup job completes" backs_up &&
    check "undelete in a pod brings the key back" undo_delete
}

stage_chart-renewal() {
  # shellcheck disable=SC2034 # under_writer reads it.
  writer=("${app_tls[@]}" https://netsy.default.svc:2379)
  check "the Service is routed" route_service &&
    check_writes "the pods get certificates that last a minute" 0 shorten_certificates &&
    check_writes "they outlive those without a restart" 0 outlive_certificates &&
    check_writes "a new pod joins them" 0 replace_pod
}

stage_chart-drill() {
  check "the pods, their volumes, the CA and the bucket are destroyed" lose_everything &&
    check "the restore's identity restores the backup" restore_backup &&
    check "the chart installs with only the locations changed" install_setup &&
    check "a new client reads the key" reads_restored_key &&
    check "the backup job completes on the new prefix" backs_up
}
