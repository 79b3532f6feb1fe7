# shellcheck shell=bash disable=SC2154 # `run` sets the shared variables.
# What the stages share: the manuals' commands, clients and assertions.

pki=/etc/kubernetes/pki/etcd
etcd_tls=(--cacert "$pki/ca.crt" --cert "$pki/healthcheck-client.crt" --key "$pki/healthcheck-client.key")

# block PAGE HEADING NUMBER: prints the section's nth code block, with the S3 mock's bucket in place of the example's.
# The setup has a store of its own.
block() {
  awk -v page="$1" -v heading="$2" -v wanted="$3" '
    /^```/ { open = !open; number += open; next }
    !open && /^#+ / { sub(/^#+ /, ""); inside = $0 == heading; number = 0 }
    open && inside && number == wanted { if (page != "docs/setups.md") sub(/my-(netsy-)?bucket/, "test"); print; found = 1 }
    END { exit !found }' "$root/$1" || die "$1 has no code block $3 under '$2'"
}

# types NODE HEADING NUMBER [PAGE]: runs a code block of the manual.
types() { types_edited "$1" "" "${@:2}"; }

# types_edited NODE SED_SCRIPT HEADING NUMBER [PAGE]
types_edited() {
  local commands
  commands="$(block "${5:-docs/kubeadm.md}" "$3" "$4" | sed "$2")" && on "$1" bash -euo pipefail -c "$commands" </dev/null
}

kube() { on lan kubectl "$@"; }

# api NODE ARGUMENT...: calls the API server of one node, which uses only that node's member.
api() { kube --server="https://$(address "$1"):6443" --request-timeout=30s "${@:2}"; }

ctl() { on "$1" etcdctl "${etcd_tls[@]}" --command-timeout=30s "${@:2}"; }

# The process ID, inside the node, of its member.
member_pid() { on "$1" pgrep -x etcd; }

# logs NODE TEXT: one of the node's etcd containers has logged the text.
logs() { grep -qsF "$2" "$work/$1"/log/pods/kube-system_etcd-*/etcd/*.log; }

never_logs() { logs "$1" "" && ! logs "$@"; }

is_leader() { ctl "$1" endpoint status -w json | status_is_leader; }

leader() {
  local node
  for node in "${nodes[@]}"; do is_leader "$node" 2>/dev/null && echo "$node" && return; done
  return 1
}

voters() { ctl "$1" member list -w json | jq -r '[.members[] | .name + (if .isLearner then "(learner)" else "" end)] | sort | join(" ")'; }

# members_are NODE...: each of these nodes lists exactly these nodes, as voters.
members_are() {
  local node
  for node; do within 120 prints "$*" voters "$node" || return; done
}

# runs NODE IMAGE: the kubelet reports that the member runs this image and passes its probes.
runs() {
  within 300 prints "$registry/$2 true" api "$1" --namespace kube-system get pod "etcd-$1" \
    -o 'jsonpath={.spec.containers[0].image} {.status.containerStatuses[0].ready}'
}

objects() { api "$1" get configmaps -l "batch=$2" -o json | jq -c '[.items[] | [(.metadata | .name, .uid, .resourceVersion), .data]]'; }

# writes NODE BATCH: stores 20 objects and records their state. `apply` makes a retry after a lost response harmless.
writes() {
  mkdir -p "$work/batches" &&
    jq -n --arg batch "$2" '{apiVersion: "v1", kind: "List", items: [range(10; 30) | {apiVersion: "v1", kind: "ConfigMap",
      metadata: {name: "\($batch)-\(.)", labels: {$batch}}, data: {number: tostring}}]}' >"$work/batch.json" &&
    within 300 api "$1" apply --validate=false -f "$work/batch.json" &&
    within 120 objects "$1" "$2" >"$work/batches/$2" && prints 20 jq length "$work/batches/$2"
}

# keeps NODE: every object that `writes` stored has its UID, resource version and data.
keeps() {
  local batch
  for batch in "$work"/batches/*; do
    [[ -s "$batch" ]] && within 300 prints "$(<"$batch")" objects "$1" "${batch##*/}" || return
  done
}

# under_writer PAUSE COMMAND...: runs the command while the client in $writer puts keys. Fails if an acknowledged write is
# lost or, unless PAUSE is 0, if there is a longer time between two acknowledgements.
under_writer() {
  : >"$work/writer.log"
  # Descriptor 3 keeps the writer's input open until the command has ended.
  { within 120 grep -q started "$work/writer.log" && "${@:2}"; } 3>&1 >&2 | on cp1 writer --pause-max "$1" "${writer[@]}" |
    tee -a "$work/writer.log"
}

# check_writes DESCRIPTION PAUSE COMMAND...: a check under the writer, which also prints the writer's figures.
check_writes() {
  check "$1" under_writer "${@:2}" && echo "       $(tail -n 1 "$work/writer.log"); load average $(cut -d ' ' -f 1 /proc/loadavg)"
}
