{{- /* What brokers with and without replication have in common. */ -}}

{{- define "ringmq.brokerCommand" -}}
ringmq-broker, --data-dir, /data/broker, --listen, 0.0.0.0, --http-listen, "0.0.0.0:5557", {{ include "ringmq.securityFlags" . }}
{{- end -}}

{{- define "ringmq.startSeconds" -}}
{{ int (.Values.brokers.startSeconds | default 900) }}
{{- end -}}

{{- define "ringmq.brokerContainer" -}}
{{ include "ringmq.container" (list . .Values.brokers) }}
ports:
  - { name: broker, containerPort: 10911 }
  - { name: http, containerPort: 5557 }
# It reads its log first.
startupProbe: { {{ include "ringmq.httpGet" (list . "/healthz") }}, periodSeconds: 2, timeoutSeconds: 2, failureThreshold: {{ div (add1 (include "ringmq.startSeconds" .)) 2 }} }
livenessProbe: { {{ include "ringmq.httpGet" (list . "/healthz") }}, timeoutSeconds: 5 }
volumeMounts:
  - { name: data, mountPath: /data }
  {{- if (.Values.security).enabled }}
  {{- include "ringmq.secretMounts" (list "tls" "cluster-key") | trim | nindent 2 }}
  {{- end }}
{{- end -}}

{{- /* A headless Service. Takes the root and a component. */ -}}
{{- define "ringmq.brokerService" -}}
{{- $name := printf "%s-%s" (first .).Release.Name (last .) -}}
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  labels: {{- include "ringmq.labels" . | nindent 4 }}
spec:
  clusterIP: None
  # Clients and other replicas are told the names of brokers before these count as ready.
  publishNotReadyAddresses: true
  selector: { app: {{ $name }} }
  ports:
    - { name: broker, port: 10911 }
    - { name: http, port: 5557 }
    {{- if ((first .).Values.backup).url }}
    - { name: backup, port: 5560 }
    {{- end }}
{{- end -}}
