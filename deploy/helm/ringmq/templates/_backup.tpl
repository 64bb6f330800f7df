{{- /* The containers that back up a broker's volume, and restore it. */ -}}

{{- define "ringmq.backupContainer" -}}
{{ include "ringmq.container" (list . .Values.backup) }}
env:
  - { name: POD_NAME, valueFrom: { fieldRef: { fieldPath: metadata.name } } }
  {{- include "ringmq.environment" (list dict .Values.backup.environment) | trim | nindent 2 }}
{{- with .Values.backup.keysSecret }}
envFrom: [{ secretRef: { name: {{ quote . }} } }]
{{- end }}
{{- end -}}

{{- /* It has no probe, because a store that is offline must not make the broker's pod unready. */ -}}
{{- define "ringmq.backup" -}}
{{- $backup := .Values.backup -}}
- name: backup
  command: [ringmq, log, copy, /data/broker, "{{ trimSuffix "/" $backup.url }}/$(POD_NAME)", --every, {{ $backup.every | default "60s" | quote }}, --keep, {{ $backup.keep | default "24h" | quote }}, --http-listen, "0.0.0.0:5560"]
  args: {{ $backup.flags | default list | toJson }}
  {{- include "ringmq.backupContainer" . | nindent 2 }}
  ports: [{ name: backup, containerPort: 5560 }]
  volumeMounts: [{ name: data, mountPath: /data, readOnly: true }]
{{- end -}}

{{- define "ringmq.restore" -}}
{{- $backup := .Values.backup -}}
- name: restore
  command:
    - sh
    - -ec
    - |
      case "$POD_NAME" in
      {{- range $backup.restore.pods }}
        {{- $isSingle := regexMatch (printf "^%s-brokers-[0-9]+$" $.Release.Name) . }}
        {{ ternary . (regexReplaceAll "[0-9]+$" . "0") $isSingle }}) from={{ . }} ;;
      {{- end }}
        *) exit 0 ;;
      esac
      if [ -e /data/broker ]; then exit 0; fi
      if [ -e /data/restoring/ringmq.toml ]; then rm -rf /data/restoring; fi
      url=$1; shift
      {{- range $backup.restore.pods }}
      set -- "$@" --with-backup "$url/{{ . }}"
      {{- end }}
      ringmq log copy "$url/$from" /data/restoring --broker-id 0 "$@"
      mv /data/restoring /data/broker
    - sh
    - "{{ $backup.restore.url | default nil | required "backup.restore.pods needs backup.restore.url" | trimSuffix "/" }}"
    {{- with $backup.restore.at }}
    - "--at={{ . }}"
    {{- end }}
  args: {{ without ($backup.flags | default list) "--take-over" | toJson }}
  {{- include "ringmq.backupContainer" . | nindent 2 }}
  volumeMounts: [{ name: data, mountPath: /data }]
{{- end -}}
