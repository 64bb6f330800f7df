{{- define "ringmq.names" -}}
{{- $release := .Release.Name -}}
{{- range $i := until (int .Values.nameServers.replicas) }}{{ if $i }};{{ end }}{{ $release }}-names-{{ $i }}.{{ $release }}-names:9876{{ end -}}
{{- end -}}

{{- define "ringmq.security" -}}
allowPrivilegeEscalation: false
readOnlyRootFilesystem: true
capabilities: { drop: [ALL] }
{{- end -}}
