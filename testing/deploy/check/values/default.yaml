# Only what has to be set.
config:
  cluster_id: prod-1
  storage:
    bucket_name: my-netsy-bucket
tls:
  certManager:
    issuer:
      name: netsy-ca
