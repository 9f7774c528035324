apiVersion: storage.k8s.io/v1
kind: CSIDriver
metadata:
  name: brickraft.csi
spec:
  attachRequired: false
  fsGroupPolicy: File
  volumeLifecycleModes: [Persistent]
{{- if .Values.storageClass.name }}
---
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata:
  name: {{ .Values.storageClass.name }}
provisioner: brickraft.csi
allowVolumeExpansion: true
reclaimPolicy: {{ .Values.storageClass.reclaimPolicy }}
mountOptions: {{ toJson .Values.storageClass.mountOptions }}
{{- end }}
{{- if and (include "brickraft.snapshots" .) .Values.volumeSnapshotClass.name }}
---
apiVersion: snapshot.storage.k8s.io/v1
kind: VolumeSnapshotClass
metadata:
  name: {{ .Values.volumeSnapshotClass.name }}
driver: brickraft.csi
deletionPolicy: {{ .Values.volumeSnapshotClass.deletionPolicy }}
{{- end }}
