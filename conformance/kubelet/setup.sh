# shellcheck shell=bash disable=SC2154 # `run` sets the shared variables.
# The Kubernetes setup of docs/setups.md. Secrets stand in for cert-manager and the IAM roles.

setups=docs/setups.md
enter_setup='1i cd netsy-setup'
undo="Test the backup and undo a delete"

renew_volumes() {
  kube delete persistentvolumeclaims --all && kube delete persistentvolume "${nodes[@]}" && each wipe && each create_volume
}

issue_certificates() {
  local certs=netsy-setup/netsy-certs
  types_edited lan "$enter_setup
    s/--host /&localhost,/; s/netsy-tls/setup-tls/; \$a netsy certs client app" "Without cert-manager" 1 "$readme" &&
    kube create secret generic netsy-app --from-file={"$certs/ca.crt","tls.crt=$certs/client-app.crt","tls.key=$certs/client-app.key"}
}

install_setup() {
  local secrets='tls.source=secret,tls.secret.name=setup-tls,envFrom[0].secretRef.name=netsy-bucket,backup.envFrom[0].secretRef.name=netsy-bucket'
  renew_volumes && types lan "Before you start" 1 "$setups" && issue_certificates &&
    block "$setups" "Install the chart" 2 | sed "s|REPOSITORY|$registry/netsy|; s/TAG/next/
      s/my-backups, key_prefix: prod/test, key_prefix: setup-backup/; s/key_prefix: prod/key_prefix: setup/" >"$work/home/netsy-setup/values.yaml" &&
    types_edited lan "$enter_setup" "Install the chart" 3 "$setups" &&
    types_edited lan "$enter_setup
      s/CLONE/../; /^helm/s/\$/ --set '$secrets'/" "Install the chart" 4 "$setups"
}

# The forwarding runs until the nodes stop.
first_put() {
  on lan sh -c 'kubectl port-forward service/netsy 2379 >netsy-setup/forward.log 2>&1 &' &&
    within 60 grep -q Forwarding "$work/home/netsy-setup/forward.log" &&
    types_edited lan "$enter_setup
      /^kubectl \(apply\|wait\)/d" "Connect a client" 2 "$setups"
}

is_uploaded() { kube exec netsy-0 -- netsy history hello | grep world; }

first_backup() {
  within 60 is_uploaded && types lan "$undo" 1 "$setups" && kube logs job/first-backup | grep -w 'reaches revision 2'
}

undo_delete() {
  types_edited lan "$enter_setup; $(block "$setups" "Connect a client" 2 | grep ^export)
    s|server/ca|ca|; s|client/tls|node-netsy-0|g" "$undo" 2 "$setups" | grep -x world
}

stage_chart-setup() {
  check "the setup's values install three encrypting pods" install_setup &&
    check "a client writes through a forwarded port" first_put &&
    check "the backup job completes" first_backup &&
    check "undelete in a pod brings the key back" undo_delete &&
    stage_chart-uninstall
}
