{{- define "netsy.fullname" -}}
{{- if .Values.fullnameOverride -}}
{{- .Values.fullnameOverride -}}
{{- else if contains .Chart.Name .Release.Name -}}
{{- .Release.Name -}}
{{- else -}}
{{- printf "%s-%s" .Release.Name .Chart.Name -}}
{{- end -}}
{{- end -}}

{{- define "netsy.peerService" -}}
{{ include "netsy.fullname" . }}-peer
{{- end -}}

{{- /* A pod's DNS name is its own name, a dot and this. */ -}}
{{- define "netsy.podDomain" -}}
{{ include "netsy.peerService" . }}.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
{{- end -}}

{{- /* The chart's NETSY_PEERS, or nothing. A single pod has no peer to find or wait for. `listPeers` is absent after
`helm upgrade --reuse-values` from a chart without it, and then has its default. */ -}}
{{- define "netsy.peers" -}}
{{- $isWanted := and (ne (toString .Values.listPeers) "false") (gt (int .Values.replicas) 1) -}}
{{- range .Values.env -}}
{{- $isWanted = and $isWanted (ne .name "NETSY_PEERS") -}}
{{- end -}}
{{- if $isWanted -}}
{{- $urls := list -}}
{{- range until (int .Values.replicas) -}}
{{- $urls = append $urls (printf "https://%s-%d.%s:2380" (include "netsy.fullname" $) . (include "netsy.podDomain" $)) -}}
{{- end -}}
{{- join "," $urls -}}
{{- end -}}
{{- end -}}

{{- define "netsy.serviceAccount" -}}
{{- if .Values.serviceAccount.create -}}
{{- .Values.serviceAccount.name | default (include "netsy.fullname" .) -}}
{{- else -}}
{{- .Values.serviceAccount.name | default "default" -}}
{{- end -}}
{{- end -}}

{{- define "netsy.selector" -}}
app.kubernetes.io/name: {{ .Chart.Name }}
app.kubernetes.io/instance: {{ .Release.Name }}
{{- end -}}

{{- define "netsy.labels" -}}
{{ include "netsy.selector" . }}
app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
helm.sh/chart: {{ printf "%s-%s" .Chart.Name .Chart.Version }}
{{- end -}}

{{- define "netsy.clusterFile" -}}
// Made by Helm from its value `config`: change it there.
{{ toPrettyJson .Values.config }}
{{- end -}}

{{- /* The backup's location, as a cluster file. In the cluster's own store it has the cluster's endpoint: without that, the
backup would go to the provider's public service. */ -}}
{{- define "netsy.backupFile" -}}
{{- $source := .Values.config.storage -}}
{{- $target := .Values.backup.storage -}}
{{- $_ := required "backup.storage.bucket_name is empty: set the bucket that the backup goes to" $target.bucket_name -}}
{{- $storage := pick $source "provider" "encryption_keys" -}}
{{- if and (eq ($target.provider | default $source.provider) $source.provider) (eq ($target.endpoint | default $source.endpoint | toString) (toString $source.endpoint)) -}}
{{- $storage = pick $source "provider" "encryption_keys" "endpoint" "region" "path_style" "allow_http" -}}
{{- if and (eq $target.bucket_name $source.bucket_name) (eq (trimAll "/" ($target.key_prefix | default "")) (trimAll "/" ($source.key_prefix | default ""))) -}}
{{- fail "backup.storage names the cluster's own location: choose another bucket_name" -}}
{{- end -}}
{{- end -}}
{{- range $key, $value := $target -}}
{{- $_ := set $storage $key $value -}}
{{- end -}}
// Made by Helm from its value `backup.storage`: change it there.
{{ toPrettyJson (dict "cluster_id" .Values.config.cluster_id "storage" $storage) }}
{{- end -}}

{{- /* `encryption` is absent after `helm upgrade --reuse-values` from a chart without it. */ -}}
{{- define "netsy.keySecret" -}}
{{- (.Values.encryption | default dict).keySecret | default "" -}}
{{- end -}}

{{- /* A Secret that no wrapping key names would leave the bucket unencrypted without a warning. */ -}}
{{- define "netsy.checkEncryption" -}}
{{- $storage := .Values.config.storage -}}
{{- $secret := include "netsy.keySecret" . -}}
{{- $usesSecret := false -}}
{{- range $storage.encryption_keys -}}
{{- $usesSecret = or $usesSecret (regexMatch "^file:(//)?/etc/netsy/keys/" .) -}}
{{- if and (hasPrefix "file:" .) (not $secret) (not $.Values.extraVolumeMounts) -}}
{{- fail (printf "no volume holds the wrapping key %q: set encryption.keySecret to the Secret with that file" .) -}}
{{- end -}}
{{- end -}}
{{- if and $secret (not $usesSecret) -}}
{{- fail "encryption.keySecret has no effect alone: add file:/etc/netsy/keys/NAME to config.storage.encryption_keys" -}}
{{- end -}}
{{- end -}}

{{- /* The whole seconds of a duration as the cluster file has it ("1m30s"), rounded up. */ -}}
{{- define "netsy.seconds" -}}
{{- $ms := 0 -}}
{{- range regexFindAll "[0-9]+(ms|s|m|h)" . -1 -}}
{{- $number := regexFind "[0-9]+" . | int -}}
{{- $unit := index (dict "ms" 1 "s" 1000 "m" 60000 "h" 3600000) (regexFind "[a-z]+" .) -}}
{{- $ms = add $ms (mul $number $unit) -}}
{{- end -}}
{{- div (add $ms 999) 1000 -}}
{{- end -}}

{{- /* A stop takes at most drain_timeout to leave the cluster and as long for requests under way, and 15 s for what is
beside them (crates/node/src/lifecycle/stop/mod.rs). Killed before that, the node would still count as a voter. */ -}}
{{- define "netsy.gracePeriod" -}}
{{- add .Values.preStopSeconds (mul 2 (include "netsy.seconds" .Values.config.drain_timeout)) 15 -}}
{{- end -}}

{{- /* What no schema can tell, since it depends on several values. */ -}}
{{- define "netsy.check" -}}
{{- $config := .Values.config -}}
{{- $_ := required "config.cluster_id is empty: give the cluster a unique name, like \"prod-1\"" $config.cluster_id -}}
{{- $_ := required "config.storage.bucket_name is empty: set the bucket the cluster keeps its data in" $config.storage.bucket_name -}}
{{- if eq .Values.tls.source "secret" -}}
{{- $_ := required "tls.secret.name is empty: name the Secret that holds the nodes' certificates" .Values.tls.secret.name -}}
{{- else -}}
{{- $_ := required "tls.certManager.issuer.name is empty: name the issuer of the nodes' certificates, or set tls.source to \"secret\"" .Values.tls.certManager.issuer.name -}}
{{- end -}}
{{- include "netsy.checkEncryption" . -}}
{{- $last := printf "%s-%d" (include "netsy.fullname" .) (sub (int .Values.replicas) 1) -}}
{{- if or (gt (len $last) 32) (contains "--" $last) (not (regexMatch "^[a-z][a-z0-9-]*$" $last)) -}}
{{- fail (printf "the pod %q is not a valid node ID: set fullnameOverride so that the pod name has at most 32 lower-case letters, digits and single hyphens, a letter first" $last) -}}
{{- end -}}
{{- $quorum := int $config.replication.quorum -}}
{{- $voters := int $config.replication.voters_max -}}
{{- if gt $quorum 0 -}}
{{- $voters = min $voters (add (mul 2 $quorum) 1) -}}
{{- end -}}
{{- if gt (int .Values.replicas) (int $voters) -}}
{{- fail (printf "replicas is %d, and with config.replication only %d nodes vote: the others would never be ready; raise voters_max, or quorum where it is above 0" (int .Values.replicas) (int $voters)) -}}
{{- end -}}
{{- end -}}
