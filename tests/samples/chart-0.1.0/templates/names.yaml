# Name servers keep nothing on disk, and do not know each other.
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}-names
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: { app: {{ .Release.Name }}-names }
  ports:
    - { name: namesrv, port: 9876 }
    - { name: http, port: 5557 }
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ .Release.Name }}-names
spec:
  serviceName: {{ .Release.Name }}-names
  replicas: {{ .Values.nameServers.replicas }}
  selector:
    matchLabels: { app: {{ .Release.Name }}-names }
  template:
    metadata:
      labels: { app: {{ .Release.Name }}-names }
      annotations: { prometheus.io/scrape: "true", prometheus.io/port: "5557" }
    spec:
      securityContext: { runAsNonRoot: true, runAsUser: 10001, seccompProfile: { type: RuntimeDefault } }
      containers:
        - name: namesrv
          image: {{ .Values.image | quote }}
          imagePullPolicy: {{ .Values.imagePullPolicy }}
          command: [ringmq-namesrv, --listen, "0.0.0.0:9876", --http-listen, "0.0.0.0:5557", --insecure]
          ports:
            - { name: namesrv, containerPort: 9876 }
            - { name: http, containerPort: 5557 }
          livenessProbe: { httpGet: { path: /healthz, port: http } }
          readinessProbe: { httpGet: { path: /readyz, port: http }, periodSeconds: 2 }
          resources: {{ toYaml .Values.nameServers.resources | nindent 12 }}
          securityContext: {{ include "ringmq.security" . | nindent 12 }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ .Release.Name }}-names
spec:
  maxUnavailable: 1
  selector:
    matchLabels: { app: {{ .Release.Name }}-names }
