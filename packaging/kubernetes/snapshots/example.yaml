# A snapshot of the claim in ../example.yaml, a claim from that snapshot, and a clone of the first claim.
apiVersion: snapshot.storage.k8s.io/v1
kind: VolumeSnapshot
metadata:
  name: monday
spec:
  volumeSnapshotClassName: brickraft
  source: {persistentVolumeClaimName: shared}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: restored
spec:
  storageClassName: brickraft
  dataSource: {apiGroup: snapshot.storage.k8s.io, kind: VolumeSnapshot, name: monday}
  accessModes: [ReadWriteMany]
  resources:
    requests: {storage: 1Gi}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: cloned
spec:
  storageClassName: brickraft
  dataSource: {kind: PersistentVolumeClaim, name: shared}
  accessModes: [ReadWriteMany]
  resources:
    requests: {storage: 1Gi}
