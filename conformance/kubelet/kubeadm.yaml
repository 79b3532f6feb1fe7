# What these nodes need besides the manual's configuration, which is appended to the last document.
apiVersion: kubeadm.k8s.io/v1beta4
kind: InitConfiguration
nodeRegistration:
  ignorePreflightErrors: [SystemVerification]
---
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
cgroupDriver: cgroupfs
# Makes the kubelet check machine-wide settings instead of writing them.
protectKernelDefaults: true
# The defaults of these two need CAP_SYS_RESOURCE.
oomScoreAdj: 0
maxOpenFiles: 20000
# The disk is the host's, and a deleted image could not be pulled again.
imageGCHighThresholdPercent: 100
evictionHard: { nodefs.available: "0%", imagefs.available: "0%", nodefs.inodesFree: "0%" }
---
kubernetesVersion: v1.34.3
imageRepository: registry.example.org
encryptionAlgorithm: ECDSA-P256
dns: { disabled: true }
proxy: { disabled: true }
apiServer:
  extraArgs:
    - { name: etcd-compaction-interval, value: 30s }
    - { name: event-ttl, value: 1m }
