# Certificates from a Secret, credentials from another, databases on the machines' own disks.
config:
  cluster_id: prod-1
  storage:
    bucket_name: my-netsy-bucket
tls:
  source: secret
  secret:
    name: netsy-tls
envFrom:
  - secretRef:
      name: netsy-bucket
persistence:
  enabled: false
serviceAccount:
  create: false
  name: netsy-bucket
