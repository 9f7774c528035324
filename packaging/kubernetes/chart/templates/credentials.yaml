{{- if .Values.servers.enabled }}
{{- $name := printf "%s-server" .Release.Name }}
{{- $secrets := list (printf "%s-controller" .Release.Name) (printf "%s-node" .Release.Name) }}
{{- range $secrets }}
# The first server's sidecar fills it.
apiVersion: v1
kind: Secret
metadata: {name: {{ . }}, namespace: {{ quote $.Release.Namespace }}}
---
{{- end }}
apiVersion: v1
kind: ServiceAccount
metadata: {name: {{ $name }}, namespace: {{ quote .Release.Namespace }}}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {name: {{ $name }}, namespace: {{ quote .Release.Namespace }}}
rules:
  - {apiGroups: [""], resources: [secrets], resourceNames: {{ toJson $secrets }}, verbs: [get, patch]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {name: {{ $name }}, namespace: {{ quote .Release.Namespace }}}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $name }}}
subjects:
  - {kind: ServiceAccount, name: {{ $name }}, namespace: {{ quote .Release.Namespace }}}
{{- end }}
