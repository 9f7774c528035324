apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata:
  name: brickraft
provisioner: brickraft.csi
allowVolumeExpansion: true
reclaimPolicy: Delete
parameters:
  # `volume: NAME` chooses among the driver's volumes; the default is the first.
  csi.storage.k8s.io/node-stage-secret-name: node
  csi.storage.k8s.io/node-stage-secret-namespace: brickraft
