# Azure Blob Storage with AKS workload identity.
config:
  cluster_id: prod-1
  storage:
    provider: azure
    bucket_name: netsy
    endpoint: https://example.blob.core.windows.net
podLabels:
  azure.workload.identity/use: "true"
serviceAccount:
  annotations:
    azure.workload.identity/client-id: 00000000-0000-0000-0000-000000000000
tls:
  certManager:
    issuer:
      name: netsy-ca
