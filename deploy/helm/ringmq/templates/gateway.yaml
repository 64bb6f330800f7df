{{- /* Gateways for RocketMQ, MQTT and JMS clients. They keep nothing on disk. */ -}}
{{- if (.Values.gateway).replicas }}
{{- $name := printf "%s-gateway" .Release.Name }}
{{- $gateway := .Values.gateway }}
{{- $isSecured := (.Values.security).enabled }}
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  labels: {{- include "ringmq.labels" (list . "gateway") | nindent 4 }}
  annotations: {{ ($gateway.service).annotations | default dict | toJson }}
spec:
  type: {{ ($gateway.service).type | default "ClusterIP" }}
  selector: { app: {{ $name }} }
  ports:
    {{- range $port, $number := include "ringmq.gatewayPorts" . | fromYaml }}
    - { name: {{ $port }}, port: {{ int $number }} }
    {{- end }}
---
# Metrics need no authentication, so they stay out of a Service that may be public.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-metrics
  labels: {{- include "ringmq.labels" (list . "gateway") | nindent 4 }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: { app: {{ $name }} }
  ports:
    - { name: http, port: 5557 }
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ $name }}
  labels: {{- include "ringmq.labels" (list . "gateway") | nindent 4 }}
spec:
  replicas: {{ int $gateway.replicas }}
  strategy:
    rollingUpdate: { maxUnavailable: 0, maxSurge: 1 }
  selector:
    matchLabels: { app: {{ $name }} }
  template:
    metadata:
      labels: {{- include "ringmq.labels" (list . "gateway") | nindent 8 }}
      annotations: {{- include "ringmq.annotations" (list . $gateway) | nindent 8 }}
    spec:
      {{- include "ringmq.pod" (dict "root" . "values" $gateway "spread" (dict "app" $name)) | nindent 6 }}
      # More than preStop, mqtt_drain_time and mqtt_send_timeout.
      terminationGracePeriodSeconds: 60
      containers:
        - name: gateway
          {{- include "ringmq.container" (list . $gateway) | nindent 10 }}
          command:
            - ringmq-gateway
            - --listen=0.0.0.0:10920
            - --http-listen=0.0.0.0:5557
            - --namesrv={{ include "ringmq.names" . }}
            {{- if $gateway.httpApi }}
            - --http-api-port=8083
            {{- end }}
            {{- if $isSecured }}
            - --access=on
            - --cluster-key-file=/etc/ringmq/cluster-key/cluster.key
            - --cluster-tls-ca=/etc/ringmq/tls/ca.crt
            - --tls-required=true
            - --tls-certificate=/etc/ringmq/certificate/tls.crt
            - --tls-key=/etc/ringmq/certificate/tls.key
            {{- if $gateway.clientCaSecret }}
            - --tls-client-ca=/etc/ringmq/client-ca/ca.crt
            {{- end }}
            {{- else }}
            - --insecure
            {{- end }}
          {{- with $gateway.environment }}
          env: {{- include "ringmq.environment" (list dict .) | trim | nindent 12 }}
          {{- end }}
          ports:
            - { name: http, containerPort: 5557 }
            {{- range $port, $number := include "ringmq.gatewayPorts" . | fromYaml }}
            - { name: {{ $port }}, containerPort: {{ int $number }} }
            {{- end }}
          lifecycle:
            # The Service stops sending new connections some time after the pod begins to stop.
            preStop:
              exec: { command: [sleep, "3"] }
          startupProbe: { {{ include "ringmq.httpGet" (list . "/healthz") }}, periodSeconds: 2, timeoutSeconds: 2, failureThreshold: 150 }
          livenessProbe: { {{ include "ringmq.httpGet" (list . "/healthz") }}, timeoutSeconds: 5 }
          # A failover is shorter than three periods, so it does not take all gateways out of the Service.
          readinessProbe: { {{ include "ringmq.httpGet" (list . "/readyz") }}, periodSeconds: 5, timeoutSeconds: 2 }
          {{- if $isSecured }}
          volumeMounts:
            {{- include "ringmq.secretMounts" (list "tls" "cluster-key" "certificate" ($gateway.clientCaSecret | empty | ternary "" "client-ca") | compact) | trim | nindent 12 }}
      volumes:
        {{- include "ringmq.secretVolume" (list "tls" .Values.security.tlsSecret "ca.crt") | nindent 8 }}
        {{- include "ringmq.secretVolume" (list "cluster-key" .Values.security.clusterKeySecret "cluster.key") | nindent 8 }}
        {{- include "ringmq.secretVolume" (list "certificate" ($gateway.tlsSecret | default .Values.security.tlsSecret) "tls.crt" "tls.key") | nindent 8 }}
        {{- with $gateway.clientCaSecret }}
        {{- include "ringmq.secretVolume" (list "client-ca" . "ca.crt") | nindent 8 }}
        {{- end }}
          {{- end }}
---
{{ include "ringmq.disruptionBudget" (list $name (dict "app" $name)) }}
{{- end }}
