# The CSI driver. docs/kubernetes.md says how to fill in the images, and creates the ConfigMap and the Secrets.
apiVersion: v1
kind: Namespace
metadata:
  name: brickraft
  labels:
    pod-security.kubernetes.io/enforce: privileged
---
apiVersion: storage.k8s.io/v1
kind: CSIDriver
metadata:
  name: brickraft.csi
spec:
  attachRequired: false
  fsGroupPolicy: File
  volumeLifecycleModes: [Persistent]
---
apiVersion: v1
kind: ServiceAccount
metadata: {name: controller, namespace: brickraft}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: brickraft-controller
rules:
  - {apiGroups: [""], resources: [persistentvolumes], verbs: [get, list, watch, create, patch, delete]}
  - {apiGroups: [""], resources: [persistentvolumeclaims], verbs: [get, list, watch, update]}
  - {apiGroups: [""], resources: [persistentvolumeclaims/status], verbs: [patch]}
  - {apiGroups: [""], resources: [events], verbs: [list, watch, create, update, patch]}
  - {apiGroups: [""], resources: [nodes], verbs: [get, list, watch]}
  - {apiGroups: [storage.k8s.io], resources: [storageclasses, csinodes, volumeattributesclasses], verbs: [get, list, watch]}
  - {apiGroups: [snapshot.storage.k8s.io], resources: [volumesnapshotclasses, volumesnapshots], verbs: [get, list, watch]}
  - {apiGroups: [snapshot.storage.k8s.io], resources: [volumesnapshotcontents], verbs: [get, list, watch, update, patch]}
  - {apiGroups: [snapshot.storage.k8s.io], resources: [volumesnapshotcontents/status], verbs: [update, patch]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: brickraft-controller
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: brickraft-controller}
subjects:
  - {kind: ServiceAccount, name: controller, namespace: brickraft}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {name: leader-election, namespace: brickraft}
rules:
  - {apiGroups: [coordination.k8s.io], resources: [leases], verbs: [get, list, watch, create, update, delete]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {name: leader-election, namespace: brickraft}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: leader-election}
subjects:
  - {kind: ServiceAccount, name: controller, namespace: brickraft}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: controller, namespace: brickraft}
spec:
  replicas: 2
  selector:
    matchLabels: {app: brickraft-controller}
  template:
    metadata:
      labels: {app: brickraft-controller}
    spec:
      serviceAccountName: controller
      priorityClassName: system-cluster-critical
      nodeSelector: {kubernetes.io/os: linux}
      # One user for all containers: only its owner may use the socket.
      securityContext: {runAsUser: 65534, runAsGroup: 65534, runAsNonRoot: true}
      containers:
        - name: brickraft
          image: BRICKRAFT_IMAGE
          args: [csi, "--endpoint=unix:///csi/csi.sock", "--volume=$(VOLUMES)", --credential=/secret/credential]
          envFrom:
            - configMapRef: {name: brickraft}
          volumeMounts:
            - {name: socket, mountPath: /csi}
            - {name: credential, mountPath: /secret, readOnly: true}
        - name: provisioner
          image: KUBERNETES_REGISTRY/sig-storage/csi-provisioner:v5.3.0
          args: [--csi-address=/csi/csi.sock, --leader-election, --timeout=120s, --worker-threads=16]
          volumeMounts:
            - {name: socket, mountPath: /csi}
        - name: resizer
          image: KUBERNETES_REGISTRY/sig-storage/csi-resizer:v1.14.0
          args: [--csi-address=/csi/csi.sock, --leader-election, --timeout=120s, --handle-volume-inuse-error=false]
          volumeMounts:
            - {name: socket, mountPath: /csi}
        # Without the snapshot CRDs it logs errors and waits for them.
        - name: snapshotter
          image: KUBERNETES_REGISTRY/sig-storage/csi-snapshotter:v8.3.0
          args: [--csi-address=/csi/csi.sock, --leader-election, --timeout=120s, --worker-threads=16]
          volumeMounts:
            - {name: socket, mountPath: /csi}
      volumes:
        - {name: socket, emptyDir: {}}
        - {name: credential, secret: {secretName: controller}}
---
apiVersion: apps/v1
kind: DaemonSet
metadata: {name: node, namespace: brickraft}
spec:
  selector:
    matchLabels: {app: brickraft-node}
  template:
    metadata:
      labels: {app: brickraft-node}
    spec:
      automountServiceAccountToken: false
      priorityClassName: system-node-critical
      nodeSelector: {kubernetes.io/os: linux}
      tolerations:
        - operator: Exists
      # Mounts run as processes of the host, so that they outlive this pod.
      hostPID: true
      hostNetwork: true
      # Mounts use this pod's name servers.
      dnsPolicy: ClusterFirstWithHostNet
      containers:
        - name: brickraft
          image: BRICKRAFT_IMAGE
          args: [csi, "--endpoint=unix:///csi/csi.sock", "--volume=$(VOLUMES)", "--node-id=$(NODE)", --host-pid=1, --credential=/secret/credential]
          envFrom:
            - configMapRef: {name: brickraft}
          env:
            - {name: NODE, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
          securityContext: {privileged: true}
          volumeMounts:
            - {name: socket, mountPath: /csi}
            - {name: kubelet, mountPath: /var/lib/kubelet, mountPropagation: Bidirectional}
            - {name: state, mountPath: /var/lib/brickraft-csi}
            - {name: credential, mountPath: /secret, readOnly: true}
        - name: registrar
          image: KUBERNETES_REGISTRY/sig-storage/csi-node-driver-registrar:v2.14.0
          args: [--csi-address=/csi/csi.sock, --kubelet-registration-path=/var/lib/kubelet/plugins/brickraft.csi/csi.sock]
          securityContext: {runAsUser: 0}
          volumeMounts:
            - {name: socket, mountPath: /csi}
            - {name: registration, mountPath: /registration}
      volumes:
        - {name: socket, hostPath: {path: /var/lib/kubelet/plugins/brickraft.csi, type: DirectoryOrCreate}}
        - {name: kubelet, hostPath: {path: /var/lib/kubelet, type: Directory}}
        - {name: registration, hostPath: {path: /var/lib/kubelet/plugins_registry, type: Directory}}
        - {name: state, hostPath: {path: /var/lib/brickraft-csi, type: DirectoryOrCreate}}
        - {name: credential, secret: {secretName: node}}
