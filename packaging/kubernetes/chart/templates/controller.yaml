{{- $name := printf "%s-controller" .Release.Name }}
{{- $labels := include "brickraft.labels" (list . "controller") }}
apiVersion: v1
kind: ServiceAccount
metadata: {name: {{ $name }}, namespace: {{ quote .Release.Namespace }}}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ $name }}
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
  name: {{ $name }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: {{ $name }}}
subjects:
  - {kind: ServiceAccount, name: {{ $name }}, namespace: {{ quote .Release.Namespace }}}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {name: {{ $name }}, namespace: {{ quote .Release.Namespace }}}
rules:
  - {apiGroups: [coordination.k8s.io], resources: [leases], verbs: [get, list, watch, create, update, delete]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {name: {{ $name }}, namespace: {{ quote .Release.Namespace }}}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $name }}}
subjects:
  - {kind: ServiceAccount, name: {{ $name }}, namespace: {{ quote .Release.Namespace }}}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: {{ $name }}, namespace: {{ quote .Release.Namespace }}}
spec:
  replicas: {{ .Values.controller.replicas }}
  selector:
    matchLabels: {{ $labels }}
  template:
    metadata:
      labels: {{ $labels }}
    spec:
      {{- include "brickraft.pod" (list . .Values.controller) | nindent 6 }}
      serviceAccountName: {{ $name }}
      priorityClassName: system-cluster-critical
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - {weight: 100, podAffinityTerm: {topologyKey: kubernetes.io/hostname, labelSelector: {matchLabels: {{ $labels }}}}}
      # One user for all containers: only its owner may use the socket.
      securityContext: {runAsUser: 65534, runAsGroup: 65534, runAsNonRoot: true}
      containers:
        {{- include "brickraft.driver" . | nindent 8 }}
          resources: {{ toJson .Values.controller.resources }}
          securityContext: {{ include "brickraft.unprivileged" . }}
          volumeMounts:
            - {name: socket, mountPath: /csi}
            - {name: credential, mountPath: /secret, readOnly: true}
        {{- $sidecars := dict "provisioner" "--worker-threads=16" "resizer" "--handle-volume-inuse-error=false" }}
        {{- if include "brickraft.snapshots" . }}
        {{- $_ := set $sidecars "snapshotter" "--worker-threads=16" }}
        {{- end }}
        {{- range $sidecar, $flag := $sidecars }}
        - name: {{ $sidecar }}
          image: {{ include "brickraft.registry" $ }}/{{ get $.Values.sidecars $sidecar }}
          args: [--csi-address=/csi/csi.sock, --leader-election, --timeout=120s, {{ $flag }}]
          resources: {{ toJson $.Values.sidecars.resources }}
          securityContext: {{ include "brickraft.unprivileged" $ }}
          volumeMounts:
            - {name: socket, mountPath: /csi}
        {{- end }}
      volumes:
        - {name: socket, emptyDir: {}}
        # Naming the key keeps the pod from starting before the Secret has it.
        - {name: credential, secret: {secretName: {{ $name }}, items: [{key: credential, path: credential}]}}
