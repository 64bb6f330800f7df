{{- /* The web dashboard. It has one pod, because sessions are in its memory, and no credentials of its own. */ -}}
{{- if (.Values.dashboard).enabled }}
{{- $name := printf "%s-dashboard" .Release.Name }}
{{- $dashboard := .Values.dashboard }}
{{- $isSecured := (.Values.security).enabled }}
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  labels: {{- include "ringmq.labels" (list . "dashboard") | nindent 4 }}
  annotations: {{ ($dashboard.service).annotations | default dict | toJson }}
spec:
  type: {{ ($dashboard.service).type | default "ClusterIP" }}
  selector: { app: {{ $name }} }
  ports:
    - { name: web, port: 8082 }
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ $name }}
  labels: {{- include "ringmq.labels" (list . "dashboard") | nindent 4 }}
spec:
  replicas: 1
  selector:
    matchLabels: { app: {{ $name }} }
  template:
    metadata:
      labels: {{- include "ringmq.labels" (list . "dashboard") | nindent 8 }}
      annotations: {{ $dashboard.podAnnotations | default dict | toJson }}
    spec:
      {{- include "ringmq.pod" (dict "root" . "values" $dashboard) | nindent 6 }}
      containers:
        - name: dashboard
          {{- include "ringmq.container" (list . $dashboard) | nindent 10 }}
          command:
            - ringmq
            - dashboard
            - --listen=0.0.0.0
            - --namesrv={{ include "ringmq.names" . }}
            {{- $short := printf "%s.%s" $name .Release.Namespace }}
            {{- range concat (list $name $short (printf "%s.svc" $short) (printf "%s.%s" $name (include "ringmq.domain" .))) ($dashboard.hosts | default list) }}
            - {{ printf "--host=%s" . | quote }}
            {{- end }}
            {{- if $isSecured }}
            - --tls-ca=/etc/ringmq/tls/ca.crt
            - --https-cert=/etc/ringmq/certificate/tls.crt
            - --https-key=/etc/ringmq/certificate/tls.key
            {{- else }}
            - --insecure
            {{- end }}
            {{- if $dashboard.writable }}
            - --writable
            {{- end }}
            {{- range $dashboard.flags }}
            - {{ include "ringmq.text" . }}
            {{- end }}
          ports:
            - { name: http, containerPort: 8082 }
          livenessProbe: { tcpSocket: { port: http }, timeoutSeconds: 5 }
          readinessProbe: { tcpSocket: { port: http }, periodSeconds: 5 }
          {{- if $isSecured }}
          volumeMounts: {{- include "ringmq.secretMounts" (list "tls" "certificate") | trim | nindent 12 }}
      volumes:
        {{- include "ringmq.secretVolume" (list "tls" .Values.security.tlsSecret "ca.crt") | nindent 8 }}
        {{- include "ringmq.secretVolume" (list "certificate" ($dashboard.tlsSecret | default .Values.security.tlsSecret) "tls.crt" "tls.key") | nindent 8 }}
          {{- end }}
{{- end }}
