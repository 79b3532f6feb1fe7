{{- /* After `helm upgrade --reuse-values` from a chart without `backup`, it has none of the defaults of values.yaml. */ -}}
{{- $backup := .Values.backup | default dict -}}
{{- if $backup.storage -}}
{{- $name := printf "%s-backup" (include "netsy.fullname" .) -}}
{{- $account := $backup.serviceAccount | default dict -}}
{{- if and $account.name $account.annotations -}}
{{- fail "backup.serviceAccount.annotations has no effect with backup.serviceAccount.name: annotate that account, or remove the name" -}}
{{- end -}}
{{- $keySecret := include "netsy.keySecret" . -}}
{{- /* Values that name no volumes for the job rely on it mounting the nodes'. */ -}}
{{- $extra := ternary $backup .Values (or (hasKey $backup "extraVolumes") (hasKey $backup "extraVolumeMounts")) -}}
{{- range .Values.config.storage.encryption_keys -}}
{{- if and (hasPrefix "file:" .) (not $keySecret) (not $extra.extraVolumeMounts) -}}
{{- fail (printf "no volume of the backup job holds the wrapping key %q: add it to backup.extraVolumes and backup.extraVolumeMounts" .) -}}
{{- end -}}
{{- end -}}
{{- if not $account.name }}
# Not the nodes' account: whoever takes over a node must not be able to delete the backup.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ $name }}
  labels:
    {{- include "netsy.labels" . | nindent 4 }}
  {{- with $account.annotations }}
  annotations:
    {{- toYaml . | nindent 4 }}
  {{- end }}
automountServiceAccountToken: false
---
{{- end }}
apiVersion: batch/v1
kind: CronJob
metadata:
  name: {{ $name }}
  labels:
    {{- include "netsy.labels" . | nindent 4 }}
spec:
  schedule: {{ $backup.schedule | default "17 * * * *" | quote }}
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      # Only one run fails for a gap in the history, so a retry would hide it.
      backoffLimit: 0
      # A pod that never starts would otherwise block every later run.
      activeDeadlineSeconds: {{ $backup.deadlineSeconds | default 21600 | int64 }}
      template:
        metadata:
          # Neither of the nodes' labels: the Services, the disruption budget and `kubectl wait` select by those.
          labels:
            app.kubernetes.io/name: {{ .Chart.Name }}-backup
            app.kubernetes.io/instance: {{ .Release.Name }}-backup
            {{- with $backup.podLabels }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          {{- with $backup.podAnnotations }}
          annotations:
            {{- toYaml . | nindent 12 }}
          {{- end }}
        spec:
          restartPolicy: Never
          serviceAccountName: {{ $account.name | default $name }}
          automountServiceAccountToken: false
          enableServiceLinks: false
          {{- with .Values.imagePullSecrets }}
          imagePullSecrets:
            {{- toYaml . | nindent 12 }}
          {{- end }}
          securityContext:
            {{- toYaml .Values.podSecurityContext | nindent 12 }}
          {{- with .Values.nodeSelector }}
          nodeSelector:
            {{- toYaml . | nindent 12 }}
          {{- end }}
          {{- with .Values.tolerations }}
          tolerations:
            {{- toYaml . | nindent 12 }}
          {{- end }}
          containers:
            - name: backup
              image: {{ printf "%s:%s" .Values.image.repository (.Values.image.tag | default .Chart.AppVersion) | quote }}
              imagePullPolicy: {{ .Values.image.pullPolicy }}
              args:
                - backup
                - --to
                - /etc/netsy/config/backup.jsonc
                - --retention
                - {{ $backup.retention | default "30d" | quote }}
                {{- $staleAfter := dig "staleAfter" "15m" $backup }}
                {{- if not $staleAfter }}
                - --allow-stopped
                {{- else if ne $staleAfter "15m" }}
                - --stale-after
                - {{ $staleAfter | quote }}
                {{- end }}
              env:
                - name: NETSY_CONFIG
                  value: /etc/netsy/config/cluster.jsonc
                - name: TMPDIR
                  value: /var/lib/netsy
                {{- with $backup.env }}
                {{- toYaml . | nindent 16 }}
                {{- end }}
              {{- with $backup.envFrom }}
              envFrom:
                {{- toYaml . | nindent 16 }}
              {{- end }}
              {{- with $backup.resources }}
              resources:
                {{- toYaml . | nindent 16 }}
              {{- end }}
              securityContext:
                allowPrivilegeEscalation: false
                readOnlyRootFilesystem: true
                capabilities:
                  drop: [ALL]
              volumeMounts:
                - name: data
                  mountPath: /var/lib/netsy
                - name: config
                  mountPath: /etc/netsy/config
                  readOnly: true
                {{- if $keySecret }}
                - name: encryption-keys
                  mountPath: /etc/netsy/keys
                  readOnly: true
                {{- end }}
                {{- with $extra.extraVolumeMounts }}
                {{- toYaml . | nindent 16 }}
                {{- end }}
          volumes:
            - name: data
              emptyDir: {}
            - name: config
              configMap:
                name: {{ include "netsy.fullname" . }}
            {{- with $keySecret }}
            - name: encryption-keys
              secret:
                secretName: {{ . | quote }}
                defaultMode: 0440
            {{- end }}
            {{- with $extra.extraVolumes }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
{{- end }}
