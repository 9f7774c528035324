# Required: the image from build-image, with its tag.
image: ""
imagePullSecrets: []
clusterDomain: cluster.local

sidecars:
  # Required: the Kubernetes project's image registry, or your mirror of it.
  registry: ""
  provisioner: sig-storage/csi-provisioner:v5.3.0
  resizer: sig-storage/csi-resizer:v1.14.0
  # Runs only if the cluster has the snapshot CRDs.
  snapshotter: sig-storage/csi-snapshotter:v8.3.0
  registrar: sig-storage/csi-node-driver-registrar:v2.14.0
  resources:
    requests: {cpu: 10m, memory: 32Mi}

# Volumes of servers that run elsewhere, each as HOST[,HOST...]:VOLUME. Needs `servers.enabled: false`.
volumes: []

servers:
  enabled: true
  # Never lower it before you have detached those servers.
  replicas: 3
  # Copies of each file, when the volume is created. Servers that do not fill a replica group get no brick.
  copies: 3
  # Each server claims two disks of this class, with ext4 or XFS; empty means the default class. These three cannot change later.
  storageClassName: ""
  brickSize: 100Gi
  storeSize: 4Gi
  # Servers run on nodes that differ in this label. `preferred` lets them share one, and is only for trials.
  antiAffinity: required
  topologyKey: kubernetes.io/hostname
  # How long the cluster's DNS caches a name. A restarted server has a new address, and is not ready before mounts can know it.
  dnsCacheSeconds: 30
  # How long a server that is told to stop may wait for the others to be in sync.
  terminationGracePeriodSeconds: 600
  # "[::]" for IPv6.
  listenAddress: 0.0.0.0
  resources:
    requests: {cpu: 500m, memory: 1Gi}
  nodeSelector: {kubernetes.io/os: linux}
  tolerations: []

controller:
  replicas: 2
  resources:
    requests: {cpu: 10m, memory: 64Mi}
  nodeSelector: {kubernetes.io/os: linux}
  tolerations: []

node:
  kubeletDir: /var/lib/kubelet
  # Mounts run outside the pod, and do not count here.
  resources:
    requests: {cpu: 10m, memory: 64Mi}
  nodeSelector: {kubernetes.io/os: linux}
  tolerations:
    - operator: Exists

storageClass:
  # Empty: create none.
  name: brickraft
  reclaimPolicy: Delete
  mountOptions: []

# Created only if the cluster has the snapshot CRDs.
volumeSnapshotClass:
  # Empty: create none.
  name: brickraft
  deletionPolicy: Delete
