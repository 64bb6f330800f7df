{{- /* Rejects values that contradict each other, which values.schema.json cannot explain. It renders nothing. */ -}}
{{- $security := .Values.security | default dict }}
{{- range list "tlsSecret" "clusterKeySecret" "adminSecret" }}
{{- if and $security.enabled (not (get $security .)) }}
{{- fail (printf "security.enabled needs security.%s, the name of a Secret" .) }}
{{- end }}
{{- end }}
{{- if and (not $security.enabled) (or $security.tlsSecret $security.clusterKeySecret $security.adminSecret (.Values.gateway).tlsSecret (.Values.gateway).clientCaSecret (.Values.dashboard).tlsSecret) }}
{{- fail "a Secret is named, but nothing would use it: set security.enabled" }}
{{- end }}

{{- $names := int .Values.nameServers.replicas }}
{{- if (.Values.controller).enabled }}
{{- if not (has $names (list 3 5)) }}
{{- fail (printf "controller.enabled needs 3 or 5 name servers, but nameServers.replicas is %d" $names) }}
{{- end }}
{{- if ne $names (len (splitList " " (include "ringmq.controllerNumbers" .))) }}
{{- fail (printf "controller.numbers needs one number for each of the %d name servers" $names) }}
{{- end }}
{{- else if (.Values.replicaSets).names }}
{{- fail "replicaSets.names needs controller.enabled, because the controller elects their masters" }}
{{- end }}

{{- range (.Values.replicaSets).names }}
{{- if has . (list "names" "brokers" "gateway" "dashboard") }}
{{- fail (printf "replicaSets.names cannot have %q, which names other pods of the chart" .) }}
{{- end }}
{{- /* Kubernetes adds 11 characters to it in a label of at most 63. */ -}}
{{- if gt (len (printf "%s-%s" $.Release.Name .)) 52 }}
{{- fail (printf "the StatefulSet %s-%s has a name of more than 52 characters" $.Release.Name .) }}
{{- end }}
{{- end }}

{{- $brokers := add .Values.brokers.replicas (len ((.Values.replicaSets).names | default list)) }}
{{- if and (.Values.gateway).replicas (gt $brokers (int64 (.Values.gateway.brokerPorts | default 8))) }}
{{- fail (printf "gateway.brokerPorts must be at least %d, the number of broker names" $brokers) }}
{{- end }}

{{- $backup := .Values.backup | default dict }}
{{- if and (or $backup.url ($backup.restore).pods) (not $backup.keysSecret) (not (has "--instance-credentials" ($backup.flags | default list))) }}
{{- fail "a backup needs backup.keysSecret, or --instance-credentials in backup.flags" }}
{{- end }}

{{- /* A pod that restores nothing would start empty, and look healthy. */ -}}
{{- $restore := $backup.restore | default dict }}
{{- if or $restore.url $restore.pods }}
{{- if eq (trimSuffix "/" ($restore.url | default "")) (trimSuffix "/" ($backup.url | default "")) }}
{{- fail "backup.restore.url must be set, and differ from backup.url" }}
{{- end }}
{{- $patterns := list }}
{{- range (.Values.replicaSets).names }}{{ $patterns = append $patterns (printf "%s-%s-[0-9]+" $.Release.Name .) }}{{ end }}
{{- range until (int .Values.brokers.replicas) }}{{ $patterns = append $patterns (printf "%s-brokers-%d" $.Release.Name .) }}{{ end }}
{{- range $pod := $restore.pods | default (list "") }}
{{- $left := list }}
{{- range $patterns }}{{ if not (regexMatch (printf "^%s$" .) $pod) }}{{ $left = append $left . }}{{ end }}{{ end }}
{{- if eq (len $left) (len $patterns) }}
{{- fail (printf "backup.restore.pods needs pods of this release, at most one of each replica set: %q is none of %v" $pod $patterns) }}
{{- end }}
{{- $patterns = $left }}
{{- end }}
{{- end }}
