{{- include "netsy.check" . -}}
{{- $cluster := .Values.config.cluster_id -}}
{{- $peers := include "netsy.podDomain" . -}}
{{- $clients := printf "%s.%s.svc" (include "netsy.fullname" .) .Release.Namespace -}}
{{- /* Absent after `helm upgrade --reuse-values` from a chart without it. */ -}}
{{- $plainCerts := .Values.tls.plainCerts | default dict -}}
{{- if and $plainCerts.caSecret (not $plainCerts.enabled) -}}
{{- fail "tls.plainCerts.caSecret has no effect alone: set tls.plainCerts.enabled to true" -}}
{{- end -}}
{{- $keySecret := include "netsy.keySecret" . -}}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ include "netsy.fullname" . }}
  labels:
    {{- include "netsy.labels" . | nindent 4 }}
spec:
  replicas: {{ .Values.replicas }}
  serviceName: {{ include "netsy.peerService" . }}
  # A new or stopped cluster needs a majority before any node is ready. Updates go one by one all the same.
  podManagementPolicy: Parallel
  selector:
    matchLabels:
      {{- include "netsy.selector" . | nindent 6 }}
  template:
    metadata:
      # Not the chart's version: it would restart the pods for nothing.
      labels:
        {{- include "netsy.selector" . | nindent 8 }}
        {{- with .Values.podLabels }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
      annotations:
        # The cluster file is read at the start only.
        checksum/config: {{ include "netsy.clusterFile" . | sha256sum }}
        {{- with .Values.podAnnotations }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
    spec:
      serviceAccountName: {{ include "netsy.serviceAccount" . }}
      automountServiceAccountToken: false
      # Kubernetes would set NETSY_… for a Service called netsy.
      enableServiceLinks: false
      terminationGracePeriodSeconds: {{ include "netsy.gracePeriod" . }}
      {{- with .Values.imagePullSecrets }}
      imagePullSecrets:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with .Values.priorityClassName }}
      priorityClassName: {{ . }}
      {{- end }}
      securityContext:
        {{- toYaml .Values.podSecurityContext | nindent 8 }}
      {{- with .Values.nodeSelector }}
      nodeSelector:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with .Values.tolerations }}
      tolerations:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with .Values.affinity }}
      affinity:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      topologySpreadConstraints:
        {{- if .Values.topologySpreadConstraints }}
        {{- toYaml .Values.topologySpreadConstraints | nindent 8 }}
        {{- else }}
        # With less than minDomains machines each takes one pod, and the rest waits for another machine.
        - topologyKey: kubernetes.io/hostname
          maxSkew: 1
          minDomains: {{ min 3 .Values.replicas }}
          whenUnsatisfiable: DoNotSchedule
          nodeTaintsPolicy: Honor
          labelSelector:
            matchLabels:
              {{- include "netsy.selector" . | nindent 14 }}
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels:
              {{- include "netsy.selector" . | nindent 14 }}
        {{- end }}
      containers:
        - name: netsy
          image: {{ printf "%s:%s" .Values.image.repository (.Values.image.tag | default .Chart.AppVersion) | quote }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          args: [server]
          env:
            - name: NETSY_NODE_ID
              valueFrom:
                fieldRef:
                  fieldPath: metadata.name
            - name: NETSY_CONFIG
              value: /etc/netsy/config/cluster.jsonc
            - name: NETSY_DATA_DIR
              value: /var/lib/netsy
            # SQLite's temporary files: nothing else can be written to.
            - name: TMPDIR
              value: /var/lib/netsy
            - name: NETSY_BIND_CLIENT
              value: {{ printf "%s:2379" .Values.listenAddress | quote }}
            - name: NETSY_BIND_PEER
              value: {{ printf "%s:2380" .Values.listenAddress | quote }}
            - name: NETSY_BIND_HEALTH
              value: {{ printf "%s:8080" .Values.listenAddress | quote }}
            - name: NETSY_ADVERTISE_CLIENT
              value: https://$(NETSY_NODE_ID).{{ $peers }}:2379
            {{- /* `helm upgrade --reuse-values` leaves advertisePeer unset if the installed chart lacked it. */}}
            {{- if eq (.Values.advertisePeer | default "ip") "ip" }}
            - name: PEER_POD_IP
              valueFrom:
                fieldRef:
                  fieldPath: status.podIP
            # No brackets, because the address family is unknown here. netsy adds them to an IPv6 address.
            - name: NETSY_ADVERTISE_PEER
              value: https://$(PEER_POD_IP):2380
            {{- else }}
            - name: NETSY_ADVERTISE_PEER
              value: https://$(NETSY_NODE_ID).{{ $peers }}:2380
            {{- end }}
            {{- with include "netsy.peers" . }}
            - name: NETSY_PEERS
              value: {{ . | quote }}
            {{- end }}
            {{- if eq .Values.tls.source "secret" }}
            - name: NETSY_TLS_CA_CERT
              value: {{ if .Values.tls.caBundle }}/etc/netsy/ca-bundle{{ else }}/etc/netsy/tls{{ end }}/ca.crt
            - name: NETSY_TLS_SERVER_CERT
              value: /etc/netsy/tls/node-$(NETSY_NODE_ID).crt
            - name: NETSY_TLS_SERVER_KEY
              value: /etc/netsy/tls/node-$(NETSY_NODE_ID).key
            {{- else }}
            - name: NETSY_TLS_CA_CERT
              value: {{ if .Values.tls.caBundle }}/etc/netsy/ca-bundle{{ else }}/etc/netsy/tls/server{{ end }}/ca.crt
            - name: NETSY_TLS_SERVER_CERT
              value: /etc/netsy/tls/server/tls.crt
            - name: NETSY_TLS_SERVER_KEY
              value: /etc/netsy/tls/server/tls.key
            - name: NETSY_TLS_CLIENT_CERT
              value: /etc/netsy/tls/client/tls.crt
            - name: NETSY_TLS_CLIENT_KEY
              value: /etc/netsy/tls/client/tls.key
            {{- end }}
            {{- if $plainCerts.enabled }}
            - name: NETSY_TLS_PLAIN_CERTS
              value: "true"
            {{- end }}
            {{- if $plainCerts.caSecret }}
            - name: NETSY_TLS_PLAIN_CERTS_CA
              value: /etc/netsy/plain-certs/ca.crt
            {{- end }}
            - name: NETSY_LOG
              value: {{ .Values.log.filter | quote }}
            - name: NETSY_LOG_FORMAT
              value: {{ .Values.log.format }}
            {{- with .Values.env }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          {{- with .Values.envFrom }}
          envFrom:
            {{- toYaml . | nindent 12 }}
          {{- end }}
          ports:
            - name: client
              containerPort: 2379
            - name: peer
              containerPort: 2380
            - name: health
              containerPort: 8080
          # Passes once the database is loaded, in which time nothing answers. A node without its object storage waits for it
          # here; half an hour is for both.
          startupProbe:
            httpGet:
              path: /readyz/serializable_read
              port: health
            periodSeconds: 2
            timeoutSeconds: 2
            failureThreshold: 900
          # Only whether the process is stuck: a restart brings back neither a quorum nor object storage.
          livenessProbe:
            httpGet:
              path: /livez
              port: health
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          # Whether the node votes and answers reads of the newest state. That takes up to 7 s, and then says why not.
          readinessProbe:
            httpGet:
              path: /readyz
              port: health
            periodSeconds: 5
            timeoutSeconds: 8
            failureThreshold: 2
          {{- with .Values.preStopSeconds }}
          lifecycle:
            preStop:
              sleep:
                seconds: {{ . }}
          {{- end }}
          {{- with .Values.resources }}
          resources:
            {{- toYaml . | nindent 12 }}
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
            {{- if eq .Values.tls.source "secret" }}
            - name: tls
              mountPath: /etc/netsy/tls
              readOnly: true
            {{- else }}
            - name: tls-server
              mountPath: /etc/netsy/tls/server
              readOnly: true
            - name: tls-client
              mountPath: /etc/netsy/tls/client
              readOnly: true
            {{- end }}
            {{- if .Values.tls.caBundle }}
            - name: ca-bundle
              mountPath: /etc/netsy/ca-bundle
              readOnly: true
            {{- end }}
            {{- if $plainCerts.caSecret }}
            - name: plain-certs
              mountPath: /etc/netsy/plain-certs
              readOnly: true
            {{- end }}
            {{- if $keySecret }}
            - name: encryption-keys
              mountPath: /etc/netsy/keys
              readOnly: true
            {{- end }}
            {{- with .Values.extraVolumeMounts }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
      volumes:
        - name: config
          configMap:
            name: {{ include "netsy.fullname" . }}
        {{- if eq .Values.tls.source "secret" }}
        # The whole Secret: a changed certificate reaches the pod, which it would not as a single file (subPath).
        - name: tls
          secret:
            secretName: {{ .Values.tls.secret.name }}
            defaultMode: 0440
        {{- else }}
        {{- $issuer := .Values.tls.certManager.issuer }}
        {{- range $use := list "server" "client" }}
        - name: tls-{{ $use }}
          csi:
            driver: csi.cert-manager.io
            readOnly: true
            volumeAttributes:
              csi.cert-manager.io/issuer-name: {{ $issuer.name | quote }}
              csi.cert-manager.io/issuer-kind: {{ $issuer.kind }}
              csi.cert-manager.io/issuer-group: {{ $issuer.group }}
              csi.cert-manager.io/common-name: ${POD_NAME}
              csi.cert-manager.io/uri-sans: netsy://{{ $cluster }}/peer/${POD_NAME}
              {{- if eq $use "server" }}
              csi.cert-manager.io/dns-names: {{ concat (list
                (printf "${POD_NAME}.%s" $peers)
                (printf "%s.%s" $clients $.Values.clusterDomain)
                $clients
                "localhost") $.Values.tls.certManager.dnsNames | join "," }}
              csi.cert-manager.io/ip-sans: 127.0.0.1,::1
              {{- end }}
              csi.cert-manager.io/key-usages: digital signature,{{ $use }} auth
              csi.cert-manager.io/key-algorithm: ECDSA
              csi.cert-manager.io/duration: {{ $.Values.tls.certManager.duration }}
              csi.cert-manager.io/renew-before: {{ $.Values.tls.certManager.renewBefore }}
              {{- with $.Values.podSecurityContext.fsGroup }}
              csi.cert-manager.io/fs-group: {{ . | int64 | quote }}
              {{- end }}
        {{- end }}
        {{- end }}
        {{- with .Values.tls.caBundle }}
        - name: ca-bundle
          configMap:
            name: {{ . | quote }}
            items: [{ key: ca.crt, path: ca.crt }]
        {{- end }}
        {{- with $plainCerts.caSecret }}
        # Only the certificate: a CA's Secret often holds its key too.
        - name: plain-certs
          secret:
            secretName: {{ . }}
            items: [{ key: ca.crt, path: ca.crt }]
        {{- end }}
        {{- with $keySecret }}
        - name: encryption-keys
          secret:
            secretName: {{ . | quote }}
            defaultMode: 0440
        {{- end }}
        {{- if not .Values.persistence.enabled }}
        # Without a size limit: pods that exceed one are all killed at once, as all hold the same.
        - name: data
          emptyDir: {}
        {{- end }}
        {{- with .Values.extraVolumes }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
  {{- if .Values.persistence.enabled }}
  volumeClaimTemplates:
    - metadata:
        name: data
        # No labels that a later chart changes: Kubernetes refuses to change these.
        labels:
          {{- include "netsy.selector" . | nindent 10 }}
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.persistence.storageClass }}
        storageClassName: {{ . }}
        {{- end }}
        resources:
          requests:
            storage: {{ .Values.persistence.size }}
  {{- end }}
