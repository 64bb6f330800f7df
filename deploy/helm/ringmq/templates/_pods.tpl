{{- /* What all pods have in common. */ -}}

{{- /* Takes root, values (the component's section), and optionally spread (labels) and mustSpread. */ -}}
{{- define "ringmq.pod" -}}
# Otherwise a Service named ringmq-... sets variables that look like settings.
enableServiceLinks: false
# Volumes and Secrets belong to fsGroup.
securityContext:
  runAsNonRoot: true
  runAsUser: 10001
  runAsGroup: 10001
  fsGroup: 10001
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: {{ .values.seccompProfile | default (dict "type" "RuntimeDefault") | toJson }}
{{- with .root.Values.imagePullSecrets }}
imagePullSecrets: {{ toJson . }}
{{- end }}
{{- range $key, $value := pick .values "tolerations" "nodeSelector" "priorityClassName" }}
{{ $key }}: {{ toJson $value }}
{{- end }}
{{- $affinity := deepCopy (.values.affinity | default dict) }}
{{- if and .spread (not (hasKey $affinity "podAntiAffinity")) }}
{{- $options := .root.Values.antiAffinity | default dict }}
{{- $term := dict "labelSelector" (dict "matchLabels" .spread) "topologyKey" ($options.topologyKey | default "kubernetes.io/hostname") }}
{{- $rule := dict "preferredDuringSchedulingIgnoredDuringExecution" (list (dict "weight" 100 "podAffinityTerm" $term)) }}
{{- if and .mustSpread (dig "required" true $options) }}
{{- $rule = dict "requiredDuringSchedulingIgnoredDuringExecution" (list $term) }}
{{- end }}
{{- $_ := set $affinity "podAntiAffinity" $rule }}
{{- end }}
{{- with $affinity }}
affinity: {{- toYaml . | nindent 2 }}
{{- end }}
{{- end -}}

{{- /* Takes the root and the component's section. */ -}}
{{- define "ringmq.container" -}}
image: {{ (first .).Values.image | quote }}
imagePullPolicy: {{ (first .).Values.imagePullPolicy }}
resources: {{ (last .).resources | default dict | toJson }}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: { drop: [ALL] }
{{- end -}}

{{- /* Of a server with metrics. Takes the root and the component's section. */ -}}
{{- define "ringmq.annotations" -}}
{{- $own := dict "prometheus.io/scrape" "true" "prometheus.io/port" "5557" }}
{{- if ((first .).Values.security).enabled }}{{ $_ := set $own "prometheus.io/scheme" "https" }}{{ end }}
{{- merge (deepCopy ((last .).podAnnotations | default dict)) $own | toYaml }}
{{- end -}}

{{- /* Takes the chart's variables and the user's, which replace them, and come last so that they can refer to them. */ -}}
{{- define "ringmq.environment" -}}
{{- $user := last . | default dict }}
{{- range $name, $value := first . }}
{{- if not (hasKey $user $name) }}
- { name: {{ $name }}, value: {{ quote $value }} }
{{- end }}
{{- end }}
{{- range $name, $value := $user }}
- { name: {{ $name }}, value: {{ include "ringmq.text" $value }} }
{{- end }}
{{- end -}}

{{- /* The variables with which `ringmq` reaches the cluster in hooks, probes and `kubectl exec`. */ -}}
{{- define "ringmq.clientVariables" -}}
NAMESRV_ADDR: {{ include "ringmq.names" . | quote }}
{{- if (.Values.security).enabled }}
RINGMQ_TLS_CA: /etc/ringmq/tls/ca.crt
RINGMQ_USER: $server
RINGMQ_PASSWORD_FILE: /etc/ringmq/cluster-key/cluster.key
{{- end }}
{{- end -}}

{{- /* The end of the command of a name server or broker. */ -}}
{{- define "ringmq.securityFlags" -}}
{{- if (.Values.security).enabled -}}
--access, "on", --cluster-key-file, /etc/ringmq/cluster-key/cluster.key, --tls-ca, /etc/ringmq/tls/ca.crt, --tls-cert, /etc/ringmq/tls/tls.crt, --tls-key, /etc/ringmq/tls/tls.key
{{- else -}}
--insecure
{{- end -}}
{{- end -}}

{{- /* Takes the root and a path. */ -}}
{{- define "ringmq.httpGet" -}}
httpGet: { path: {{ last . }}, port: http{{ if ((first .).Values.security).enabled }}, scheme: HTTPS{{ end }} }
{{- end -}}

{{- /* Takes a volume's name, a Secret and its keys. Other keys, such as that of a CA, stay out of the pod. */ -}}
{{- define "ringmq.secretVolume" -}}
- name: {{ first . }}
  secret:
    secretName: {{ index . 1 | quote }}
    # 0440
    defaultMode: 288
    items:
      {{- range slice . 2 }}
      - { key: {{ . }}, path: {{ . }} }
      {{- end }}
{{- end -}}

{{- define "ringmq.serverVolumes" -}}
{{ include "ringmq.secretVolume" (list "tls" .Values.security.tlsSecret "ca.crt" "tls.crt" "tls.key") }}
{{ include "ringmq.secretVolume" (list "cluster-key" .Values.security.clusterKeySecret "cluster.key") }}
{{- end -}}

{{- /* Takes names of volumes. Without subPath, a renewed Secret reaches running pods. */ -}}
{{- define "ringmq.secretMounts" -}}
{{- range . }}
- { name: {{ . }}, mountPath: /etc/ringmq/{{ . }}, readOnly: true }
{{- end }}
{{- end -}}

{{- /* Takes a section with storage and storageClass. */ -}}
{{- define "ringmq.claim" -}}
- metadata: { name: data }
  spec:
    accessModes: [ReadWriteOnce]
    {{- with .storageClass }}
    storageClassName: {{ quote . }}
    {{- end }}
    resources: { requests: { storage: {{ include "ringmq.text" (.storage | default "1Gi") }} } }
{{- end -}}

{{- /* Takes a name and the labels of pods, of which node maintenance may evict one at a time. */ -}}
{{- define "ringmq.disruptionBudget" -}}
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ first . }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{ toJson (last .) }}
{{- end -}}
