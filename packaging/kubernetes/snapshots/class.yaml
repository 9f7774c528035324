# Needs the snapshot CRDs.
apiVersion: snapshot.storage.k8s.io/v1
kind: VolumeSnapshotClass
metadata:
  name: brickraft
driver: brickraft.csi
deletionPolicy: Delete
