# What has to be set: image.repository, config.cluster_id, config.storage.bucket_name, and where certificates come from
# (tls). Everything else has a default under which no acknowledged write is lost when any one pod is lost with its disk, or
# when all pods are stopped at once. Unknown or invalid values are rejected (values.schema.json).

# Nodes of the cluster. An odd number: an even one needs one more node for a majority and survives no more losses.
replicas: 3

# The name of everything the chart creates, instead of one derived from the release's. Pods are named after it, and a pod's
# name is its node id: at most 32 characters with the pod's number.
fullnameOverride: ""

image:
  # Where deploy/container/Containerfile was pushed to.
  repository: netsy
  # By default the chart's appVersion.
  tag: ""
  pullPolicy: IfNotPresent
imagePullSecrets: []

# The cluster file (docs/reference/configuration.md), key for key. A change restarts the pods one after the other.
config:
  cluster_id: ""
  storage:
    # s3, gcs or azure.
    provider: s3
    bucket_name: ""
    # For client-side encryption (docs/encryption.md), add wrapping keys, such as
    #   encryption_keys: ["awskms:arn:aws:kms:REGION:ACCOUNT:key/ID", "file:/etc/netsy/keys/netsy.key"]
  # A stronger `quorum` or `copies_min` applies when a pod restarts. A weaker one also needs `netsy cluster set`.
  replication:
    quorum: -1
    copies_min: 2
    voters_max: 5
  # The pods' termination grace period is derived from this.
  drain_timeout: 30s

encryption:
  # A Secret with key files from `netsy keys generate`, mounted at /etc/netsy/keys. Name each one that the nodes use in
  # config.storage.encryption_keys.
  keySecret: ""

# A CronJob that runs `netsy backup` (docs/backup.md). It shares the nodes' image, wrapping keys, security context,
# nodeSelector and tolerations, but not their credentials.
backup:
  # Where the backup goes, with the keys of config.storage, such as { bucket_name: my-backups, key_prefix: prod }. In the
  # cluster's own store, the endpoint and the region default to the cluster's. `encryption` and `kms_key_id` never do.
  # Empty: no job.
  storage: {}
  # More often than config.snapshot.retention (24h), or the backup's history has gaps.
  schedule: "17 * * * *"
  # Each run deletes the points that are older than this. `forever` keeps them all.
  retention: 30d
  # A run fails if the bucket has been unused or behind for longer than this. Set it to "" while the cluster is scaled to zero.
  staleAfter: 15m
  # A run that takes longer fails, and the backup stays as the previous run left it.
  deadlineSeconds: 21600
  # The job's identity must read the cluster's bucket, read and write the backup, and use the wrapping keys.
  serviceAccount:
    # An account that exists already. Empty: the chart creates one with these annotations.
    name: ""
    annotations: {}
  # As `env` and `envFrom` below, which the job does not get.
  env: []
  envFrom: []
  # Files for the job alone, such as its credentials. If neither value is set, the job mounts the nodes' extraVolumes.
  #   extraVolumes: []
  #   extraVolumeMounts: []
  resources: {}
  podAnnotations: {}
  podLabels: {}

log:
  # A level, or a filter such as "info,netsy_objects=debug".
  filter: info
  format: json

tls:
  # `cert-manager`: its CSI driver gives each pod certificates of its own, which never leave the machine.
  # `secret`: one Secret holds them.
  source: cert-manager
  certManager:
    issuer:
      # An issuer with a CA of the cluster's own: whoever it signs for may be a client or a node.
      name: ""
      kind: Issuer
      group: cert-manager.io
    duration: 2160h
    renewBefore: 720h
    # Further names under which clients reach the nodes, such as a load balancer's.
    dnsNames: []
  secret:
    # Holds ca.crt and, for each pod, node-POD.crt and node-POD.key, as `netsy certs` names them.
    name: ""
  # A ConfigMap whose ca.crt holds every CA that the nodes trust, so that two can overlap. Empty: only the CA that issued
  # their certificates.
  caBundle: ""
  plainCerts:
    # Also accept clients whose certificates have no netsy:// identity, as etcd does. They cannot change the cluster.
    enabled: false
    # A Secret whose ca.crt verifies those clients. Empty: the nodes' own CA.
    caSecret: ""

# The cluster's DNS domain: part of the names under which nodes are reached.
clusterDomain: cluster.local

# The address the ports are opened on. "[::]" if a pod's primary IP is IPv6.
listenAddress: 0.0.0.0

# How nodes dial each other. `ip`: by pod IP. `dns`: by pod name, for networks that route by name; a replaced pod is then
# unreachable until cached DNS records expire, which can stall writes during a rolling update.
advertisePeer: ip

# Lists the pods' DNS names in NETSY_PEERS, so that pods with new IPs find each other during a bucket outage, and pods with
# empty volumes start a cluster only with a majority of `replicas`. Changing `replicas` then restarts the pods. Set it to
# false if something other than Helm sets the number of pods.
listPeers: true

# The Service for clients.
service:
  type: ClusterIP
  annotations: {}

serviceAccount:
  create: true
  # Of an account that exists already, with `create: false`; or another name for the one that is made.
  name: ""
  # For access to the bucket by workload identity, such as
  #   eks.amazonaws.com/role-arn: arn:aws:iam::ACCOUNT:role/ROLE
  #   iam.gke.io/gcp-service-account: NAME@PROJECT.iam.gserviceaccount.com
  #   azure.workload.identity/client-id: CLIENT-ID   (with the pod label azure.workload.identity/use: "true")
  annotations: {}

# Environment of netsy, where credentials do not come by workload identity: AWS_REGION, AWS_ACCESS_KEY_ID,
# GOOGLE_APPLICATION_CREDENTIALS, SSL_CERT_FILE, HTTPS_PROXY, … NETSY_… and TMPDIR are the chart's, except for
# NETSY_FEATURE_LEVEL_MAX (docs/upgrades.md), NETSY_MIGRATE_* (docs/live-migration.md), NETSY_RESUME_CLUSTER (docs/reference/errors.md)
# and NETSY_PEERS, which replaces the chart's list (listPeers).
env: []
# The same from whole Secrets or ConfigMaps.
envFrom: []
# Files such variables name. Never the backup's credentials: those belong in backup.extraVolumes.
extraVolumes: []
extraVolumeMounts: []

persistence:
  # Off: the database is on the machine's local disk and is deleted with the pod. Losing one pod still loses no data,
  # as the others have copies. Losing a majority at once, without a shutdown, loses up to the last second of writes.
  enabled: true
  # More than twice limits.db_bytes_max (8 GiB), as a node that rebuilds loads the new database beside the old one.
  size: 20Gi
  # By default the cluster's own.
  storageClass: ""

# A memory request but no limit: an OOM kill costs the quorum a voter.
resources:
  requests:
    cpu: 250m
    memory: 512Mi

# Seconds between a pod's removal from the Services and its SIGTERM. netsy drains by itself; this keeps new connections from
# a node that is about to refuse them, as it takes the network a moment to learn that the pod is going. 0: none.
preStopSeconds: 5

podSecurityContext:
  runAsNonRoot: true
  runAsUser: 65532
  runAsGroup: 65532
  fsGroup: 65532
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile:
    type: RuntimeDefault

podAnnotations: {}
podLabels: {}
priorityClassName: ""
nodeSelector: {}
tolerations: []
affinity: {}
# Replaces the default, which keeps a majority of pods off any one machine and spreads them across zones where possible.
topologySpreadConstraints: []

# For the Prometheus Operator.
serviceMonitor:
  enabled: false
  interval: 30s
  # What the operator selects monitors by.
  labels: {}

# Lets only the nodes themselves reach the peer port.
networkPolicy:
  enabled: false
  # Who may reach the client port, as `from` of a NetworkPolicy: by default whoever has a certificate.
  clients: []
  # Who may read metrics, which are served without TLS: by default nobody but the machine's kubelet, which probes.
  metrics: []
