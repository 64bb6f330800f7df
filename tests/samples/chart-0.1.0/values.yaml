# The image that `docker build -t ringmq .` makes.
image: ringmq
imagePullPolicy: IfNotPresent

nameServers:
  replicas: 2
  resources:
    requests: { cpu: 100m, memory: 64Mi }

brokers:
  # Each has its own messages. One more gets every topic by itself; drain one before you remove it.
  replicas: 2
  storage: 20Gi
  # Empty: the cluster's default.
  storageClass: ""
  resources:
    requests: { cpu: "1", memory: 1Gi }
    limits: { memory: 2Gi }
  # More settings of ringmq-broker, as variables of the environment: RINGMQ_RETENTION: 24h
  environment: {}
  # Time for a broker to finish its work. After it, Kubernetes kills the broker, which loses nothing.
  stopSeconds: 60
