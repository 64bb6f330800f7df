{{- /*
Names and addresses.

Invariants, which `helm upgrade` needs:
- the objects RELEASE-names and RELEASE-brokers keep their names, selectors and claim templates;
- with `--reuse-values`, only the values of the chart that was first installed exist. So templates read later ones as
  `(.Values.section).key`, and repeat its default.
*/ -}}

{{- /* What follows the name of a Service in its fully qualified name. */ -}}
{{- define "ringmq.domain" -}}
{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain | default "cluster.local" }}
{{- end -}}

{{- /*
The delay of the readiness probe of a pod that is reached by its name. A new pod has a new address, and DNS caches keep the
old one. If it were ready at once, a rolling update or an eviction would stop the next pod while this one is unreachable.
*/ -}}
{{- define "ringmq.readinessDelay" -}}
initialDelaySeconds: {{ hasKey .Values "dnsCacheSeconds" | ternary .Values.dnsCacheSeconds 30 | int }}
{{- end -}}

{{- /* The address of one name server. Takes the root and an ordinal. */ -}}
{{- define "ringmq.nameServer" -}}
{{- $root := first . -}}
{{ $root.Release.Name }}-names-{{ last . }}.{{ $root.Release.Name }}-names.{{ include "ringmq.domain" $root }}:9876
{{- end -}}

{{- define "ringmq.names" -}}
{{- range $i := until (int .Values.nameServers.replicas) }}{{ if $i }};{{ end }}{{ include "ringmq.nameServer" (list $ $i) }}{{ end -}}
{{- end -}}

{{- /* The controller number of each name server, separated by spaces. */ -}}
{{- define "ringmq.controllerNumbers" -}}
{{- range $i, $number := (.Values.controller).numbers | default (untilStep 1 (int (add1 .Values.nameServers.replicas)) 1) -}}
{{ if $i }} {{ end }}{{ int64 $number }}
{{- end -}}
{{- end -}}

{{- define "ringmq.peers" -}}
{{- range $i, $number := splitList " " (include "ringmq.controllerNumbers" .) -}}
{{ if $i }},{{ end }}{{ $number }}={{ include "ringmq.nameServer" (list $ $i) }}
{{- end -}}
{{- end -}}

{{- /* Takes the root and a component. Selectors use `app`. */ -}}
{{- define "ringmq.labels" -}}
{{- $release := (first .).Release.Name -}}
app: {{ $release }}-{{ last . }}
app.kubernetes.io/name: ringmq
app.kubernetes.io/instance: {{ $release | quote }}
app.kubernetes.io/component: {{ last . }}
{{- end -}}

{{- /* The gateway's ports for clients, as a map from name to number. */ -}}
{{- define "ringmq.gatewayPorts" -}}
namesrv: 10920
grpc: 8081
{{- if (.Values.gateway).httpApi }}
api: 8083
{{- end }}
{{- if (.Values.security).enabled }}
mqtts: 8883
amqps: 5671
{{- else }}
mqtt: 1883
amqp: 5672
{{- end }}
{{- range $i := until (int ((.Values.gateway).brokerPorts | default 8)) }}
broker-{{ $i }}: {{ add 10921 (mul 4 $i) }}
{{- end }}
{{- end -}}

{{- /* A value as a quoted string. Helm reads numbers as floats, and `quote` alone would write 1e+10. */ -}}
{{- define "ringmq.text" -}}
{{- if kindIs "float64" . }}{{ toJson . | quote }}{{ else if kindIs "invalid" . }}""{{ else }}{{ quote . }}{{ end -}}
{{- end -}}

{{- /* Not empty if the installed name servers have no volumes, which a StatefulSet cannot gain. */ -}}
{{- define "ringmq.nameServersLackVolumes" -}}
{{- $installed := lookup "apps/v1" "StatefulSet" .Release.Namespace (printf "%s-names" .Release.Name) }}
{{- if and $installed (not $installed.spec.volumeClaimTemplates) (not (.Values.controller).enabled) }}true{{ end }}
{{- end -}}
