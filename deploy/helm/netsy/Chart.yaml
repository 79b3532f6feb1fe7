apiVersion: v2
name: netsy
description: A key-value database that speaks the etcd v3 API and keeps its data in object storage
type: application
version: 0.7.0-dev
appVersion: 0.7.0-dev
# The wait before a stop (lifecycle.preStop.sleep) came with 1.30.
kubeVersion: ">=1.30.0-0"
