{{- /* Name servers. Without the controller they do not know each other. */ -}}
{{- $name := printf "%s-names" .Release.Name }}
{{- $names := .Values.nameServers }}
{{- $hasController := (.Values.controller).enabled }}
{{- $isSecured := (.Values.security).enabled }}
{{- /* A cluster may have no default class. */}}
{{- $volume := dict "storage" $names.storage "storageClass" ($names.storageClass | default .Values.brokers.storageClass) }}
{{- $lacksVolumes := include "ringmq.nameServersLackVolumes" . }}
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  labels: {{- include "ringmq.labels" (list . "names") | nindent 4 }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: { app: {{ $name }} }
  ports:
    - { name: namesrv, port: 9876 }
    - { name: http, port: 5557 }
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  labels: {{- include "ringmq.labels" (list . "names") | nindent 4 }}
spec:
  serviceName: {{ $name }}
  replicas: {{ int $names.replicas }}
  {{- if $hasController }}
  # A pod whose node is lost must not keep the others from forming a quorum.
  podManagementPolicy: Parallel
  {{- end }}
  selector:
    matchLabels: { app: {{ $name }} }
  template:
    metadata:
      labels: {{- include "ringmq.labels" (list . "names") | nindent 8 }}
      annotations: {{- include "ringmq.annotations" (list . $names) | nindent 8 }}
    spec:
      {{- include "ringmq.pod" (dict "root" . "values" $names "spread" (dict "app" $name) "mustSpread" $hasController) | nindent 6 }}
      containers:
        - name: namesrv
          {{- include "ringmq.container" (list . $names) | nindent 10 }}
          {{- $command := printf `ringmq-namesrv, --listen, "0.0.0.0:9876", --http-listen, "0.0.0.0:5557", %s` (include "ringmq.securityFlags" .) }}
          {{- if $hasController }}
          # A directory belongs to the number that first used it, and a new volume is started with the old number first.
          command:
            - sh
            - -c
            - |
              number=`echo {{ include "ringmq.controllerNumbers" . }} | cut -d' ' -f$((${POD_NAME##*-} + 1))`
              exec "$@" --controller "$number" --data-dir "/data/controller-$number"
            - sh
          args: [{{ $command }}, --peers, {{ include "ringmq.peers" . | quote }}]
          {{- else }}
          command: [{{ $command }}, --data-dir, /data/names]
          {{- end }}
          env:
            - { name: POD_NAME, valueFrom: { fieldRef: { fieldPath: metadata.name } } }
            {{- include "ringmq.environment" (list (include "ringmq.clientVariables" . | fromYaml) $names.environment) | trim | nindent 12 }}
          ports:
            - { name: namesrv, containerPort: 9876 }
            - { name: http, containerPort: 5557 }
          livenessProbe: { {{ include "ringmq.httpGet" (list . "/healthz") }}, timeoutSeconds: 5 }
          # Once DNS has the new address of a name server, brokers need 10 s to find it and register. Evictions would
          # ignore minReadySeconds.
          readinessProbe: { {{ include "ringmq.httpGet" (list . "/readyz") }}, {{ include "ringmq.readinessDelay" . }}, periodSeconds: 2, successThreshold: 6, timeoutSeconds: 2 }
          volumeMounts:
            - { name: data, mountPath: /data }
            {{- if $isSecured }}
            {{- include "ringmq.secretMounts" (list "tls" "cluster-key") | trim | nindent 12 }}
            {{- end }}
      {{- if or $isSecured $lacksVolumes }}
      volumes:
        {{- if $lacksVolumes }}
        - { name: data, emptyDir: {} }
        {{- end }}
        {{- if $isSecured }}
        {{- include "ringmq.serverVolumes" . | nindent 8 }}
        {{- end }}
      {{- end }}
  {{- if not $lacksVolumes }}
  volumeClaimTemplates: {{- include "ringmq.claim" ($hasController | default false | ternary .Values.controller $volume) | nindent 4 }}
  {{- end }}
---
{{ include "ringmq.disruptionBudget" (list $name (dict "app" $name)) }}
