apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}-brokers
spec:
  clusterIP: None
  # Clients are told the names of brokers before these count as ready.
  publishNotReadyAddresses: true
  selector: { app: {{ .Release.Name }}-brokers }
  ports:
    - { name: broker, port: 10911 }
    - { name: http, port: 5557 }
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ .Release.Name }}-brokers
spec:
  serviceName: {{ .Release.Name }}-brokers
  replicas: {{ .Values.brokers.replicas }}
  # A disk that is full must not keep others from starting.
  podManagementPolicy: Parallel
  selector:
    matchLabels: { app: {{ .Release.Name }}-brokers }
  template:
    metadata:
      labels: { app: {{ .Release.Name }}-brokers }
      annotations: { prometheus.io/scrape: "true", prometheus.io/port: "5557" }
    spec:
      # The disk belongs to this group.
      securityContext: { runAsNonRoot: true, runAsUser: 10001, fsGroup: 10001, seccompProfile: { type: RuntimeDefault } }
      # The time to drain, and to stop.
      terminationGracePeriodSeconds: {{ add .Values.brokers.stopSeconds 15 }}
      containers:
        - name: broker
          image: {{ .Values.image | quote }}
          imagePullPolicy: {{ .Values.imagePullPolicy }}
          command: [ringmq-broker, --data-dir, /data/broker, --listen, 0.0.0.0, --http-listen, "0.0.0.0:5557", --insecure]
          env:
            - { name: RINGMQ_BROKER, valueFrom: { fieldRef: { fieldPath: metadata.name } } }
            - { name: RINGMQ_ADVERTISE, value: "$(RINGMQ_BROKER).{{ .Release.Name }}-brokers:10911" }
            - { name: NAMESRV_ADDR, value: {{ include "ringmq.names" . | quote }} }
            {{- range $name, $value := .Values.brokers.environment }}
            - { name: {{ $name }}, value: {{ $value | quote }} }
            {{- end }}
          ports:
            - { name: broker, containerPort: 10911 }
            - { name: http, containerPort: 5557 }
          lifecycle:
            # Producers leave the broker before it stops. It stays drained until somebody says otherwise, so the
            # next start does.
            preStop:
              exec: { command: [sh, -c, 'ringmq --timeout 5s cluster drain "$RINGMQ_BROKER"; sleep 2'] }
            postStart:
              exec: { command: [sh, -c, 'for i in $(seq 60); do ringmq -q --timeout 5s cluster undrain "$RINGMQ_BROKER" && exit; sleep 1; done; exit 0'] }
          # It reads its log first.
          startupProbe: { httpGet: { path: /healthz, port: http }, periodSeconds: 2, failureThreshold: 450 }
          livenessProbe: { httpGet: { path: /healthz, port: http } }
          readinessProbe: { httpGet: { path: /readyz, port: http }, periodSeconds: 2 }
          resources: {{ toYaml .Values.brokers.resources | nindent 12 }}
          securityContext: {{ include "ringmq.security" . | nindent 12 }}
          volumeMounts:
            - { name: data, mountPath: /data }
  volumeClaimTemplates:
    - metadata: { name: data }
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.brokers.storageClass }}
        storageClassName: {{ . }}
        {{- end }}
        resources: { requests: { storage: {{ .Values.brokers.storage }} } }
---
# One broker at a time may be away for the upkeep of nodes.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ .Release.Name }}-brokers
spec:
  maxUnavailable: 1
  selector:
    matchLabels: { app: {{ .Release.Name }}-brokers }
