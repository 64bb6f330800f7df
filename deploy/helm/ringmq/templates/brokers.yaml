{{- /* Brokers without replication. */ -}}
{{- $name := printf "%s-brokers" .Release.Name }}
{{- $brokers := .Values.brokers }}
{{ include "ringmq.brokerService" (list . "brokers") }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  labels: {{- include "ringmq.labels" (list . "brokers") | nindent 4 }}
spec:
  serviceName: {{ $name }}
  replicas: {{ int $brokers.replicas }}
  # A disk that is full must not keep others from starting.
  podManagementPolicy: Parallel
  selector:
    matchLabels: { app: {{ $name }} }
  template:
    metadata:
      labels: {{- include "ringmq.labels" (list . "brokers") | nindent 8 }}
      annotations: {{- include "ringmq.annotations" (list . $brokers) | nindent 8 }}
    spec:
      {{- include "ringmq.pod" (dict "root" . "values" $brokers "spread" (dict "app" $name)) | nindent 6 }}
      # The time to drain, and to stop.
      terminationGracePeriodSeconds: {{ add $brokers.stopSeconds 15 }}
      {{- if (($.Values.backup).restore).pods }}
      initContainers: {{- include "ringmq.restore" $ | nindent 8 }}
      {{- else if (.Values.networkPolicy).enabled }}
      # The policy admits postStart's requests only once the pod's address is published. Without an init container,
      # the kubelet publishes it after postStart (kubernetes/kubernetes#85966).
      initContainers:
        - name: publish-address
          command: [ringmq, --version]
          {{- include "ringmq.container" (list . $brokers) | nindent 10 }}
      {{- end }}
      containers:
        - name: broker
          command: [{{ include "ringmq.brokerCommand" . }}]
          env:
            - { name: RINGMQ_BROKER, valueFrom: { fieldRef: { fieldPath: metadata.name } } }
            {{- $variables := include "ringmq.clientVariables" . | fromYaml }}
            {{- $_ := set $variables "RINGMQ_ADVERTISE" (printf "$(RINGMQ_BROKER).%s.%s:10911" $name (include "ringmq.domain" .)) }}
            {{- $_ := set $variables "RINGMQ_PIN" "false" }}
            {{- include "ringmq.environment" (list $variables $brokers.environment) | trim | nindent 12 }}
          # A drain outlasts a restart, so postStart ends the one of preStop. While the file /data/no-hook-drain exists,
          # any drain is an operator's, and stays.
          lifecycle:
            {{- if dig "drainOnStop" false $brokers }}
            preStop:
              exec:
                command:
                  - sh
                  - -c
                  - |
                    # A broker that is drained, or whose state is unknown, is left as it is.
                    ringmq -q --timeout 2s cluster status -o json | tr -d ' ' | grep -oE '"(broker|state)":"[^"]*"' |
                      tr -d '\n' | grep -qF "\"broker\":\"$RINGMQ_BROKER\"\"state\":\"ok\"" || exit 0
                    rm -f /data/no-hook-drain && sync /data && ringmq -q --timeout 5s cluster drain "$RINGMQ_BROKER"
                    # Producers learn the new routes.
                    sleep 2
            {{- end }}
            # Like the startup probe, it has Kubernetes restart a broker that has not started in time.
            postStart:
              exec:
                command:
                  - sh
                  - -c
                  - |
                    test -e /data/no-hook-drain && exit 0
                    for attempt in `seq {{ include "ringmq.startSeconds" . }}`; do
                      if ringmq -q --timeout 5s cluster undrain "$RINGMQ_BROKER"; then
                        # A full disk must not keep the broker from serving.
                        touch /data/no-hook-drain && sync /data
                        exit 0
                      fi
                      sleep 1
                    done
                    exit 1
          readinessProbe: { {{ include "ringmq.httpGet" (list . "/readyz") }}, {{ include "ringmq.readinessDelay" . }}, periodSeconds: 2, timeoutSeconds: 2 }
          {{- include "ringmq.brokerContainer" . | nindent 10 }}
        {{- if ($.Values.backup).url }}
        {{- include "ringmq.backup" $ | nindent 8 }}
        {{- end }}
      {{- if (.Values.security).enabled }}
      volumes: {{- include "ringmq.serverVolumes" . | nindent 8 }}
      {{- end }}
  volumeClaimTemplates: {{- include "ringmq.claim" $brokers | nindent 4 }}
---
{{ include "ringmq.disruptionBudget" (list $name (dict "app" $name)) }}
