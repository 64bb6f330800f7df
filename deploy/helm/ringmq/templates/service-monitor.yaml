{{- /* For the Prometheus Operator. Gateways have their own, because they may have their own certificate. */ -}}
{{- if (.Values.serviceMonitor).enabled }}
{{- $monitor := .Values.serviceMonitor }}
{{- $monitors := dict "servers" (list "names" "brokers" "replicas") }}
{{- if (.Values.gateway).replicas }}{{ $_ := set $monitors "gateway" (list "gateway") }}{{ end }}
{{- range $name, $components := $monitors }}
---
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ $.Release.Name }}-{{ $name }}
  labels: {{- merge (deepCopy ($monitor.labels | default dict)) (include "ringmq.labels" (list $ $name) | fromYaml) | toYaml | nindent 4 }}
spec:
  jobLabel: app.kubernetes.io/name
  selector:
    matchLabels: { app.kubernetes.io/name: ringmq, app.kubernetes.io/instance: {{ quote $.Release.Name }} }
    matchExpressions: [{ key: app.kubernetes.io/component, operator: In, values: {{ toJson $components }} }]
  endpoints:
    - port: http
      interval: {{ $monitor.interval | default "15s" }}
      {{- if ($.Values.security).enabled }}
      scheme: https
      {{- if and (eq $name "gateway") $.Values.gateway.tlsSecret }}
      tlsConfig: {{ $monitor.gatewayTlsConfig | default nil | required "with gateway.tlsSecret, set serviceMonitor.gatewayTlsConfig to its CA and serverName" | toJson }}
      {{- else }}
      # Prometheus connects to IP addresses, and all servers have one certificate.
      tlsConfig:
        ca: { secret: { name: {{ quote $.Values.security.tlsSecret }}, key: ca.crt } }
        serverName: {{ $.Release.Name }}-names.{{ include "ringmq.domain" $ }}
      {{- end }}
      {{- end }}
    {{- if and (eq $name "servers") ($.Values.backup).url }}
    - { port: backup, interval: {{ $monitor.interval | default "15s" }} }
    {{- end }}
{{- end }}
{{- end }}
