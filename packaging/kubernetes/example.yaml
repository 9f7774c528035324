# Three pods append to one file.
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: shared
spec:
  storageClassName: brickraft
  accessModes: [ReadWriteMany]
  resources:
    requests: {storage: 1Gi}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: writers
spec:
  replicas: 3
  selector:
    matchLabels: {app: writers}
  template:
    metadata:
      labels: {app: writers}
    spec:
      securityContext: {runAsUser: 1000, fsGroup: 2000}
      containers:
        - name: writer
          image: busybox:1.36
          command: [sh, -c, "while sleep 5; do hostname >> /data/log; done"]
          volumeMounts:
            - {name: data, mountPath: /data}
      volumes:
        - {name: data, persistentVolumeClaim: {claimName: shared}}
