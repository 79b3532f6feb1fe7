# A key file from a Secret. The pod also runs as a process, which needs IPv6.
replicas: 1
config:
  cluster_id: prod-1
  storage:
    bucket_name: my-netsy-bucket
    encryption_keys: ["file:/etc/netsy/keys/netsy.key"]
    encryption_required: true
encryption:
  keySecret: netsy-keys
backup:
  storage:
    bucket_name: my-backups
  serviceAccount:
    name: backups
listenAddress: "[::]"
tls:
  certManager:
    issuer:
      name: netsy-ca
