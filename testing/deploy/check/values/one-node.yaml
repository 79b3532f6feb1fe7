# A single node, whose writes go to the bucket before they are acknowledged.
replicas: 1
config:
  cluster_id: small
  storage:
    provider: gcs
    bucket_name: my-netsy-bucket
tls:
  certManager:
    issuer:
      name: netsy-ca
serviceAccount:
  annotations:
    iam.gke.io/gcp-service-account: netsy@my-project.iam.gserviceaccount.com
