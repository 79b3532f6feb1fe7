apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "netsy.fullname" . }}
  labels:
    {{- include "netsy.labels" . | nindent 4 }}
data:
  cluster.jsonc: |
    {{- include "netsy.clusterFile" . | nindent 4 }}
  {{- if (.Values.backup | default dict).storage }}
  backup.jsonc: |
    {{- include "netsy.backupFile" . | nindent 4 }}
  {{- end }}
