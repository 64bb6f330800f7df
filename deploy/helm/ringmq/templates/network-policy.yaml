{{- /* Who may connect to the release's pods. An empty `from` would admit everyone, so a rule without peers is left out. */ -}}
{{- if (.Values.networkPolicy).enabled }}
{{- $policy := .Values.networkPolicy }}
{{- $clients := dig "clients" (list (dict "podSelector" dict)) $policy | default list }}
{{- $apps := list }}
{{- range list "names" "brokers" "replicas" "gateway" "dashboard" "admin" }}
{{- $apps = append $apps (printf "%s-%s" $.Release.Name .) }}
{{- end }}
{{- $gatewayPorts := list }}
{{- range include "ringmq.gatewayPorts" . | fromYaml }}{{ $gatewayPorts = append $gatewayPorts . }}{{ end }}
{{- $gatewayClients := concat $clients ($policy.gatewayClients | default list) }}
{{- $rules := dict "names" (list $clients (list 9876)) "brokers" (list $clients (list 10911)) "replicas" (list $clients (list 10911)) }}
{{- $_ := set $rules "gateway" (list $gatewayClients $gatewayPorts) }}
{{- $_ := set $rules "dashboard" (list $policy.dashboardUsers (list 8082)) }}
{{- range $component, $rule := $rules }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ $.Release.Name }}-{{ $component }}
  labels: {{- include "ringmq.labels" (list $ $component) | nindent 4 }}
spec:
  podSelector:
    matchLabels: { app: {{ $.Release.Name }}-{{ $component }} }
  policyTypes: [Ingress]
  ingress:
    - from:
        - podSelector:
            matchExpressions: [{ key: app, operator: In, values: {{ toJson $apps }} }]
    {{- with first $rule }}
    - from: {{ toJson . }}
      ports:
        {{- range last $rule }}
        - { port: {{ int . }} }
        {{- end }}
    {{- end }}
    {{- if and $policy.monitoring (ne $component "dashboard") }}
    - from: {{ toJson $policy.monitoring }}
      ports: [{ port: 5557 }{{ if ($.Values.backup).url }}, { port: 5560 }{{ end }}]
    {{- end }}
{{- end }}
{{- end }}
