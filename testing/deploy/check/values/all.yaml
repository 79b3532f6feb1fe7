# Every value that can be set beside the others, and every key of the cluster file.
replicas: 5
fullnameOverride: etcd
image:
  repository: images.example.org/netsy
  tag: 0.1.0-rc.1
  pullPolicy: Always
imagePullSecrets:
  - name: images
config:
  cluster_id: prod-1
  storage:
    provider: s3
    bucket_name: my-netsy-bucket
    key_prefix: clusters/prod-1
    endpoint: https://s3.example.org
    region: eu-central-1
    path_style: true
    allow_http: false
    class: INTELLIGENT_TIERING
    encryption: customer-managed
    kms_key_id: my-key
    encryption_keys:
      - file:/etc/netsy/keys/netsy.key
      - awskms:arn:aws:kms:eu-central-1:123456789012:alias/netsy
      - gcpkms:projects/my-project/locations/global/keyRings/netsy/cryptoKeys/prod-1
      - azurekv:https://my-vault.vault.azure.net/keys/prod-1
      - transit:https://vault.example.org:8200/v1/transit/keys/prod-1
    encryption_required: true
    timeout: 5s
    retry_max_age: 1m
  replication:
    quorum: 3
    copies_min: 3
    voters_max: 7
    elections: voters
    keep_vote_on_stop: true
    quorum_timeout: 1s
    read_lease: 1s
    chunk_buffer:
      threshold_size_mb: 8
      threshold_age: 500ms
  snapshot:
    threshold_records: 2000000
    threshold_size_mb: 512
    threshold_age_minutes: 30
    retention: 48h
  compaction_interval: 10m
  compaction_retention: 1h
  watch_progress_interval: 5s
  slow_request_threshold: 1s
  drain_timeout: 1m30s
  limits:
    request_bytes_max: 2 MiB
    txn_ops_max: 1024
    # More than 2^31, which Helm must not write as 1.7e+10.
    db_bytes_max: 17179869184
    clear_nospace: false
    prefix_bytes_max: { "/registry/*/": 40%, "/registry/leases/": 0 }
    history_bytes_max: 64Gi
    cache_bytes_max: 128Mi
  heartbeat_interval: 250ms
  elector:
    degradation_count: 3
    deregistration_timeout: 5m
    leader_timeout: 15s
encryption:
  keySecret: netsy-keys
backup:
  storage:
    provider: s3
    bucket_name: my-backups
    key_prefix: prod-1
    endpoint: https://backups.example.org
    region: eu-west-1
    path_style: false
    allow_http: false
    class: STANDARD_IA
    encryption: customer-managed
    kms_key_id: my-backup-key
    timeout: 20s
    retry_max_age: 2m
  schedule: "*/10 * * * *"
  retention: forever
  staleAfter: 1h30m
  deadlineSeconds: 1200000
  serviceAccount:
    annotations:
      eks.amazonaws.com/role-arn: arn:aws:iam::123456789012:role/netsy-backup
  env:
    - name: SSL_CERT_FILE
      value: /etc/store-ca/ca.crt
  envFrom:
    - secretRef:
        name: netsy-backup
  extraVolumes:
    - name: backup-ca
      configMap:
        name: backup-ca
  extraVolumeMounts:
    - name: backup-ca
      mountPath: /etc/store-ca
  resources:
    requests:
      memory: 256Mi
  podAnnotations:
    example.org/owner: storage
  podLabels:
    example.org/tier: backup
log:
  filter: info,netsy_objects=debug
  format: text
tls:
  certManager:
    issuer:
      name: netsy-ca
      kind: ClusterIssuer
      group: issuers.example.org
    duration: 720h
    renewBefore: 240h
    dnsNames: [etcd.example.org]
  caBundle: netsy-trust
  plainCerts:
    enabled: true
    caSecret: clients-ca
clusterDomain: k8s.example.org
advertisePeer: dns
listPeers: false
listenAddress: "[::]"
service:
  type: LoadBalancer
  annotations:
    service.beta.kubernetes.io/aws-load-balancer-scheme: internal
serviceAccount:
  name: netsy-bucket
  annotations:
    eks.amazonaws.com/role-arn: arn:aws:iam::123456789012:role/netsy
env:
  - name: NETSY_FEATURE_LEVEL_MAX
    value: "6"
  - name: SSL_CERT_FILE
    value: /etc/store-ca/ca.crt
envFrom:
  - secretRef:
      name: netsy-bucket
extraVolumes:
  - name: store-ca
    configMap:
      name: store-ca
extraVolumeMounts:
  - name: store-ca
    mountPath: /etc/store-ca
    readOnly: true
persistence:
  size: 100Gi
  storageClass: fast
resources:
  requests:
    cpu: "2"
    memory: 4Gi
preStopSeconds: 10
podSecurityContext:
  runAsUser: 1000
  runAsGroup: 1000
  fsGroup: 1000
  fsGroupChangePolicy: Always
  runAsNonRoot: null
  seccompProfile:
    type: Localhost
    localhostProfile: netsy.json
podAnnotations:
  example.org/owner: storage
podLabels:
  example.org/tier: storage
priorityClassName: system-cluster-critical
nodeSelector:
  example.org/disk: nvme
tolerations:
  - key: example.org/storage
    operator: Exists
affinity:
  nodeAffinity:
    requiredDuringSchedulingIgnoredDuringExecution:
      nodeSelectorTerms:
        - matchExpressions:
            - key: kubernetes.io/arch
              operator: In
              values: [amd64, arm64]
topologySpreadConstraints:
  - topologyKey: topology.kubernetes.io/zone
    maxSkew: 1
    whenUnsatisfiable: DoNotSchedule
    labelSelector:
      matchLabels:
        app.kubernetes.io/name: netsy
serviceMonitor:
  enabled: true
  interval: 15s
  labels:
    release: prometheus
networkPolicy:
  enabled: true
  clients:
    - namespaceSelector:
        matchLabels:
          kubernetes.io/metadata.name: apps
  metrics:
    - namespaceSelector:
        matchLabels:
          kubernetes.io/metadata.name: monitoring
