# For clients: nodes that are ready.
apiVersion: v1
kind: Service
metadata:
  name: {{ include "netsy.fullname" . }}
  labels:
    {{- include "netsy.labels" . | nindent 4 }}
  {{- with .Values.service.annotations }}
  annotations:
    {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  type: {{ .Values.service.type }}
  selector:
    {{- include "netsy.selector" . | nindent 4 }}
  ports:
    - name: client
      port: 2379
      targetPort: client
---
# Gives each node its DNS name. With `listPeers` or `advertisePeer: dns`, nodes must resolve each other before any of them can be ready.
apiVersion: v1
kind: Service
metadata:
  name: {{ include "netsy.peerService" . }}
  labels:
    {{- include "netsy.labels" . | nindent 4 }}
    app.kubernetes.io/component: peer
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector:
    {{- include "netsy.selector" . | nindent 4 }}
  ports:
    - name: client
      port: 2379
      targetPort: client
    - name: peer
      port: 2380
      targetPort: peer
    - name: health
      port: 8080
      targetPort: health
