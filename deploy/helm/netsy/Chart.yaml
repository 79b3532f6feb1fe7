apiVersion: v2
name: netsy
description: A key-value database that speaks the etcd v3 API and keeps its data in object storage
type: application
version: 0.6.0
appVersion: 0.6.0
# The wait before a stop (lifecycle.preStop.sleep) came with 1.30.
kubeVersion: ">=1.30.0-0"
