{{- /*
Creates the first administrator. It changes nothing in a cluster that has a user.

It is no Helm hook, because those run only after `--wait`, and not with `helm template`. A Job's pod cannot change, so
another pod gives another name.
*/ -}}
{{- define "ringmq.adminPod" -}}
{{ include "ringmq.pod" (dict "root" . "values" (pick .Values.nameServers "tolerations" "nodeSelector")) }}
restartPolicy: OnFailure
containers:
  - name: admin
    {{- include "ringmq.container" (list . .Values.nameServers) | nindent 4 }}
    command:
      - sh
      - -c
      - |
        trap 'exit 1' TERM
        until users=`ringmq -q user ls -o json`; do sleep 1; done
        case "$users" in *'"name"'*) echo "the cluster already has users"; exit 0 ;; esac
        exec ringmq user create --administrator yes --new-password-file /etc/ringmq/admin/password -- "$ADMIN"
    env:
      - { name: ADMIN, valueFrom: { secretKeyRef: { name: {{ quote .Values.security.adminSecret }}, key: username } } }
      {{- include "ringmq.environment" (list (include "ringmq.clientVariables" . | fromYaml) dict) | trim | nindent 6 }}
    volumeMounts: {{- include "ringmq.secretMounts" (list "tls" "cluster-key" "admin") | trim | nindent 6 }}
volumes:
  {{- include "ringmq.secretVolume" (list "tls" .Values.security.tlsSecret "ca.crt") | nindent 2 }}
  {{- include "ringmq.secretVolume" (list "cluster-key" .Values.security.clusterKeySecret "cluster.key") | nindent 2 }}
  {{- include "ringmq.secretVolume" (list "admin" .Values.security.adminSecret "password") | nindent 2 }}
{{- end }}
{{- if (.Values.security).enabled }}
{{- $pod := include "ringmq.adminPod" . }}
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ .Release.Name }}-admin-{{ sha256sum $pod | trunc 8 }}
  labels: {{- include "ringmq.labels" (list . "admin") | nindent 4 }}
spec:
  template:
    metadata:
      labels: {{- include "ringmq.labels" (list . "admin") | nindent 8 }}
    spec: {{- $pod | nindent 6 }}
{{- end }}
