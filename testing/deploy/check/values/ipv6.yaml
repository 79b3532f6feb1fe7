# Pods whose primary IP is IPv6.
config:
  cluster_id: prod-1
  storage:
    bucket_name: my-netsy-bucket
listenAddress: "[::]"
tls:
  certManager:
    issuer:
      name: netsy-ca
