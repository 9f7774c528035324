{{- if .Values.servers.enabled }}
{{- $servers := .Values.servers }}
{{- $name := printf "%s-server" .Release.Name }}
{{- $labels := include "brickraft.labels" (list . "server") }}
{{- if or (lt (int $servers.copies) 1) (gt (int $servers.copies) (min 16 $servers.replicas)) }}
{{- fail "`servers.copies` must be from 1 to `servers.replicas`, and at most 16" }}
{{- end }}
{{- if eq (int $servers.replicas) 2 }}
{{- fail "`servers.replicas`: a pool of two stops whenever one restarts; use 3 or more, or 1 for a trial" }}
{{- end }}
{{- if and $servers.storageClassName (eq $servers.storageClassName .Values.storageClass.name) }}
{{- fail "`servers.storageClassName` must be a class of disks, not the class that these servers provide" }}
{{- end }}
apiVersion: v1
kind: Service
metadata: {name: {{ $name }}, namespace: {{ quote .Release.Namespace }}, labels: {{ $labels }}}
spec:
  clusterIP: None
  # Servers must find each other to become ready.
  publishNotReadyAddresses: true
  selector: {{ $labels }}
  ports:
    - {name: bricks, port: 24007}
    - {name: peers, port: 2380}
    - {name: metrics, port: 2381}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {name: {{ $name }}, namespace: {{ quote .Release.Namespace }}}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{ $labels }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: {{ $name }}, namespace: {{ quote .Release.Namespace }}}
spec:
  serviceName: {{ $name }}
  replicas: {{ $servers.replicas }}
  # No server is ready without a majority, so all must start at once. Updates still replace one at a time.
  podManagementPolicy: Parallel
  selector:
    matchLabels: {{ $labels }}
  template:
    metadata:
      labels: {{ $labels }}
      annotations: {kubectl.kubernetes.io/default-container: server}
    spec:
      {{- include "brickraft.pod" (list . $servers) | nindent 6 }}
      serviceAccountName: {{ $name }}
      priorityClassName: system-cluster-critical
      terminationGracePeriodSeconds: {{ int $servers.terminationGracePeriodSeconds }}
      # The sidecar uses the server's Unix socket only if it can identify the process behind it.
      shareProcessNamespace: true
      affinity:
        podAntiAffinity:
          {{- $term := printf "{topologyKey: %s, labelSelector: {matchLabels: %s}}" $servers.topologyKey $labels }}
          {{- if eq $servers.antiAffinity "required" }}
          requiredDuringSchedulingIgnoredDuringExecution: [{{ $term }}]
          {{- else if eq $servers.antiAffinity "preferred" }}
          preferredDuringSchedulingIgnoredDuringExecution: [{weight: 100, podAffinityTerm: {{ $term }}}]
          {{- else }}
          {{- fail "`servers.antiAffinity` must be `required` or `preferred`" }}
          {{- end }}
      containers:
        - name: server
          image: {{ include "brickraft.image" . }}
          args:
            - server
            - --data-dir=/store/data
            - --initial-advertise-peer-urls=http://$(POD).{{ include "brickraft.service" . }}:2380
            - --listen-peer-urls=http://{{ $servers.listenAddress }}:2380
            - --listen-metrics-urls=http://{{ $servers.listenAddress }}:2381
            - --listen-brick-addr={{ $servers.listenAddress }}:24007
            # The store has no password, so only this pod may reach it.
            - --listen-client-urls=http://127.0.0.1:2379
          env:
            - {name: POD, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
          ports:
            - {name: metrics, containerPort: 2381}
          # /livez needs no majority.
          startupProbe: {httpGet: {path: /livez, port: metrics}, periodSeconds: 3, timeoutSeconds: 10, failureThreshold: 200}
          livenessProbe:
            httpGet: {path: /livez, port: metrics}
            timeoutSeconds: 10
            failureThreshold: 6
            terminationGracePeriodSeconds: 30
          readinessProbe:
            exec: {command: [/usr/bin/brickraft, kubernetes, ready]}
            initialDelaySeconds: {{ $servers.dnsCacheSeconds }}
            periodSeconds: 5
            timeoutSeconds: 15
            failureThreshold: 2
          lifecycle:
            preStop:
              exec: {command: [/usr/bin/brickraft, kubernetes, pre-stop, {{ include "brickraft.service" . }}]}
          resources: {{ toJson $servers.resources }}
          securityContext:
            # For trusted.* attributes, file handles and device files.
            capabilities: {add: [SYS_ADMIN, DAC_READ_SEARCH, MKNOD, SETFCAP]}
            # The default profiles forbid io_uring.
            seccompProfile: {type: Unconfined}
          volumeMounts:
            - {name: store, mountPath: /store}
            - {name: brick, mountPath: /bricks}
        - name: setup
          image: {{ include "brickraft.image" . }}
          args:
            - kubernetes
            - setup
            - --pod=$(POD)
            - --hosts={{ include "brickraft.hosts" . }}
            - --volume=claims
            - --copies={{ $servers.copies }}
            - --brick=/bricks/claims
            - --controller-secret={{ .Release.Name }}-controller
            - --node-secret={{ .Release.Name }}-node
          env:
            - {name: POD, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
          resources: {{ toJson .Values.sidecars.resources }}
          securityContext: {{ include "brickraft.unprivileged" . }}
  # Two disks, so that a full brick does not stop the store.
  volumeClaimTemplates:
    {{- range $disk, $size := dict "brick" $servers.brickSize "store" $servers.storeSize }}
    - apiVersion: v1
      kind: PersistentVolumeClaim
      metadata: {name: {{ $disk }}}
      spec:
        accessModes: [ReadWriteOnce]
        {{- with $servers.storageClassName }}
        storageClassName: {{ . }}
        {{- end }}
        resources:
          requests: {storage: {{ $size }}}
    {{- end }}
{{- end }}
