{{- define "brickraft.image" -}}
{{ required "set `image` to the image that build-image has built" .Values.image | quote }}
{{- end }}

{{- define "brickraft.registry" -}}
{{ required "set `sidecars.registry` to the Kubernetes project's image registry, or your mirror of it" .Values.sidecars.registry }}
{{- end }}

{{/* Empty unless the cluster has the snapshot CRDs. */}}
{{- define "brickraft.snapshots" -}}
{{ if .Capabilities.APIVersions.Has "snapshot.storage.k8s.io/v1" }}true{{ end }}
{{- end }}

{{/* Takes the root context and a component's name. */}}
{{- define "brickraft.labels" -}}
{app.kubernetes.io/name: brickraft, app.kubernetes.io/instance: {{ (first .).Release.Name | quote }}, app.kubernetes.io/component: {{ last . }}}
{{- end }}

{{/* The pod settings of all components. Takes the root context and a component's values. */}}
{{- define "brickraft.pod" -}}
enableServiceLinks: false
imagePullSecrets: {{ toJson (first .).Values.imagePullSecrets }}
nodeSelector: {{ toJson (last .).nodeSelector }}
tolerations: {{ toJson (last .).tolerations }}
{{- end }}

{{- define "brickraft.unprivileged" -}}
{allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: {drop: [ALL]}, seccompProfile: {type: RuntimeDefault}}
{{- end }}

{{- define "brickraft.service" -}}
{{ .Release.Name }}-server.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
{{- end }}

{{/* The servers' host names, with commas. */}}
{{- define "brickraft.hosts" -}}
{{ range until (int .Values.servers.replicas) }}{{ if . }},{{ end }}{{ $.Release.Name }}-server-{{ . }}.{{ include "brickraft.service" $ }}{{ end }}
{{- end }}

{{/* The start of the driver's container, up to its shared arguments. The probes do not depend on the servers. */}}
{{- define "brickraft.driver" -}}
{{- if eq (empty .Values.volumes) (not .Values.servers.enabled) }}
{{- fail "either use the chart's servers, or set `servers.enabled` to false and list your own in `volumes`" }}
{{- end -}}
- name: brickraft
  image: {{ include "brickraft.image" . }}
  startupProbe:
    exec: {command: [/usr/bin/brickraft, kubernetes, driver-alive, /csi/csi.sock]}
    periodSeconds: 3
    timeoutSeconds: 10
    failureThreshold: 200
  livenessProbe:
    exec: {command: [/usr/bin/brickraft, kubernetes, driver-alive, /csi/csi.sock]}
    periodSeconds: 30
    timeoutSeconds: 10
  args:
    - csi
    - --endpoint=unix:///csi/csi.sock
    - --credential=/secret/credential
    {{- range .Values.volumes | default (list (printf "%s:claims" (include "brickraft.hosts" .))) }}
    - --volume={{ . }}
    {{- end }}
{{- end }}
