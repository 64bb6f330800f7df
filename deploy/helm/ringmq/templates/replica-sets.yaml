{{- /* A StatefulSet for each replica set. They share one Service, so that one wildcard name in a certificate covers all. */ -}}
{{- with (.Values.replicaSets).names }}
{{- $service := printf "%s-replicas" $.Release.Name }}
{{- $brokers := $.Values.brokers }}
{{ include "ringmq.brokerService" (list $ "replicas") }}
{{- range $set := . }}
{{- $name := printf "%s-%s" $.Release.Name $set }}
{{- $selector := dict "app" $service "ringmq/replica-set" $set }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  labels: {{- include "ringmq.labels" (list $ "replicas") | nindent 4 }}
spec:
  serviceName: {{ $service }}
  replicas: {{ int ($.Values.replicaSets.replicas | default 3) }}
  # After all replicas have stopped, the controller elects a master only when all are back.
  podManagementPolicy: Parallel
  selector:
    matchLabels: {{ toJson $selector }}
  template:
    metadata:
      labels:
        {{- include "ringmq.labels" (list $ "replicas") | nindent 8 }}
        ringmq/replica-set: {{ quote $set }}
      annotations: {{- include "ringmq.annotations" (list $ $brokers) | nindent 8 }}
    spec:
      {{- include "ringmq.pod" (dict "root" $ "values" $brokers "spread" $selector "mustSpread" true) | nindent 6 }}
      # No hook drains a replica, which would drain its whole set. A master hands over when it gets SIGTERM.
      terminationGracePeriodSeconds: {{ int $brokers.stopSeconds }}
      {{- if (($.Values.backup).restore).pods }}
      initContainers: {{- include "ringmq.restore" $ | nindent 8 }}
      {{- end }}
      containers:
        - name: broker
          # Pod 0 is the first master. An elected replica is asynchronous only if its own role says so.
          command:
            - sh
            - -c
            - |
              export RINGMQ_BROKER_ID="${POD_NAME##*-}" RINGMQ_ROLE={{ eq (toString $.Values.replicaSets.role) "async_master" | ternary "async_master" "slave" }}
              if [ "$RINGMQ_BROKER_ID" = 0 ]; then RINGMQ_ROLE={{ $.Values.replicaSets.role | default "sync_master" }}; fi
              exec "$@"
            - sh
          args: [{{ include "ringmq.brokerCommand" $ }}]
          env:
            - { name: POD_NAME, valueFrom: { fieldRef: { fieldPath: metadata.name } } }
            {{- $variables := include "ringmq.clientVariables" $ | fromYaml }}
            {{- $_ := set $variables "RINGMQ_BROKER" $set }}
            {{- $_ := set $variables "RINGMQ_ADVERTISE" (printf "$(POD_NAME).%s.%s:10911" $service (include "ringmq.domain" $)) }}
            {{- $_ := set $variables "RINGMQ_PIN" "false" }}
            {{- include "ringmq.environment" (list $variables $brokers.environment) | trim | nindent 12 }}
          # Rolling updates and evictions must wait until the last replica is in sync, which /readyz does not tell.
          readinessProbe:
            exec:
              command:
                - sh
                - -c
                - |
                  ringmq -q --timeout 2s cluster controller -o json | grep -E '"(address|in_sync|offline)":' |
                    tr -d ' \n' | grep -qF "\"address\":\"$RINGMQ_ADVERTISE\",\"in_sync\":true,\"offline\":false"
            {{ include "ringmq.readinessDelay" $ }}
            periodSeconds: 5
            # After a quick restart, the controller can list a replica as in sync before it has caught up.
            successThreshold: 2
            timeoutSeconds: 10
          {{- include "ringmq.brokerContainer" $ | nindent 10 }}
        {{- if ($.Values.backup).url }}
        {{- include "ringmq.backup" $ | nindent 8 }}
        {{- end }}
      {{- if ($.Values.security).enabled }}
      volumes: {{- include "ringmq.serverVolumes" $ | nindent 8 }}
      {{- end }}
  volumeClaimTemplates: {{- include "ringmq.claim" $brokers | nindent 4 }}
---
{{ include "ringmq.disruptionBudget" (list $name $selector) }}
{{- end }}
{{- end }}
