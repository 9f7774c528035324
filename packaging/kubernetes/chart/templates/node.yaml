{{- $name := printf "%s-node" .Release.Name }}
{{- $labels := include "brickraft.labels" (list . "node") }}
{{- $kubelet := clean .Values.node.kubeletDir }}
apiVersion: apps/v1
kind: DaemonSet
metadata: {name: {{ $name }}, namespace: {{ quote .Release.Namespace }}}
spec:
  selector:
    matchLabels: {{ $labels }}
  template:
    metadata:
      labels: {{ $labels }}
    spec:
      {{- include "brickraft.pod" (list . .Values.node) | nindent 6 }}
      automountServiceAccountToken: false
      priorityClassName: system-node-critical
      # Mounts run as processes of the host, so that they outlive this pod. They use its name servers.
      hostPID: true
      hostNetwork: true
      dnsPolicy: ClusterFirstWithHostNet
      containers:
        {{- include "brickraft.driver" . | nindent 8 }}
            - --node-id=$(NODE)
            - --host-pid=1
          env:
            - {name: NODE, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
          resources: {{ toJson .Values.node.resources }}
          securityContext: {privileged: true}
          volumeMounts:
            - {name: socket, mountPath: /csi}
            - {name: kubelet, mountPath: {{ $kubelet }}, mountPropagation: Bidirectional}
            - {name: state, mountPath: /var/lib/brickraft-csi}
            - {name: credential, mountPath: /secret, readOnly: true}
        - name: registrar
          image: {{ include "brickraft.registry" . }}/{{ .Values.sidecars.registrar }}
          args: [--csi-address=/csi/csi.sock, --kubelet-registration-path={{ $kubelet }}/plugins/brickraft.csi/csi.sock]
          resources: {{ toJson .Values.sidecars.resources }}
          securityContext: {runAsUser: 0}
          volumeMounts:
            - {name: socket, mountPath: /csi}
            - {name: registration, mountPath: /registration}
      volumes:
        - {name: socket, hostPath: {path: {{ $kubelet }}/plugins/brickraft.csi, type: DirectoryOrCreate}}
        - {name: kubelet, hostPath: {path: {{ $kubelet }}, type: Directory}}
        - {name: registration, hostPath: {path: {{ $kubelet }}/plugins_registry, type: Directory}}
        - {name: state, hostPath: {path: /var/lib/brickraft-csi, type: DirectoryOrCreate}}
        - {name: credential, secret: {secretName: {{ $name }}, items: [{key: credential, path: credential}]}}
