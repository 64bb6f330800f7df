# The defaults are a cluster for trying things out: no replication, TLS or authentication.
# values-production.yaml has all three. docs/operating/kubernetes.md is the manual.

# The image that `docker build -t ringmq .` makes.
image: ringmq
imagePullPolicy: IfNotPresent
imagePullSecrets: []

# The DNS domain of the Kubernetes cluster. Servers advertise names that end with it.
clusterDomain: cluster.local
# How long the cluster's DNS caches a name. Name servers and brokers become ready only this long after they start.
dnsCacheSeconds: 30

security:
  # TLS, authentication and ACLs on every server. It needs the three Secrets.
  enabled: false
  # With the keys tls.crt, tls.key and ca.crt.
  tlsSecret: ""
  # With the key cluster.key, from `ringmq generate cluster-key`.
  clusterKeySecret: ""
  # With the keys username and password. A Job creates this administrator if the cluster has no user.
  adminSecret: ""

antiAffinity:
  # The node label whose values the pods of one kind are spread over.
  topologyKey: kubernetes.io/hostname
  # Whether replicas of one set, and name servers with the controller, stay pending rather than share a value.
  # For all other pods, spreading is a preference.
  required: true

# nameServers, brokers, gateway and dashboard also take tolerations, nodeSelector, affinity, priorityClassName and
# podAnnotations.
nameServers:
  replicas: 2
  # The volume in which each remembers the brokers and users. With the controller, its values apply instead.
  storage: 1Gi
  # Empty: that of the brokers.
  storageClass: ""
  resources:
    requests: { cpu: 100m, memory: 64Mi }
  # More settings, as environment variables: RINGMQ_NAMESRV_EXPIRY: 20s
  environment: {}

controller:
  # Runs the controller in the name servers, of which it needs three or five.
  enabled: false
  # The controller number of each name server. Empty: 1, 2, 3. One that has lost its volume needs a new number.
  numbers: []
  storage: 1Gi
  storageClass: ""

# Apart from replicas and drainOnStop, these values also apply to the brokers of replica sets.
brokers:
  # The number of brokers without replication. Each has its own messages. Retire one before you remove it.
  replicas: 2
  storage: 20Gi
  # Empty: the cluster's default.
  storageClass: ""
  resources:
    requests: { cpu: "1", memory: 1Gi }
    limits: { memory: 2Gi }
  # More settings, as environment variables: RINGMQ_RETENTION: 24h
  environment: {}
  # Time for a broker to read its log. After it, Kubernetes restarts the broker.
  startSeconds: 900
  # Time for a broker to finish its work. After it, Kubernetes kills the broker, which loses nothing.
  stopSeconds: 60
  # Drains a broker while it restarts. Sends of its message groups then fail, unless their topic is fixed.
  drainOnStop: false
  seccompProfile: { type: RuntimeDefault }

replicaSets:
  # The broker name of each replica set, such as [broker-a, broker-b]. They need the controller.
  names: []
  # Brokers in each replica set. With 2, it rejects sends while one is offline or restarts.
  replicas: 3
  # Or async_master, with which a failover can lose acknowledged messages.
  role: sync_master

backup:
  # With s3://BUCKET/PREFIX, a sidecar of each broker backs it up to PREFIX/POD. Its metrics are on port 5560.
  url: ""
  every: 60s
  keep: 24h
  # With the keys AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY.
  keysSecret: ""
  # More variables: AWS_REGION: eu-west-1
  environment: {}
  # --instance-credentials, or --take-over after a broker without replicas has begun a new log.
  flags: []
  resources:
    requests: { cpu: 100m, memory: 256Mi }
  # Restores url/POD into empty volumes, optionally to the time `at`. Name one pod of each replica set; its pod 0 gets the data.
  restore: { pods: [], url: "", at: "" }

gateway:
  # For RocketMQ, MQTT and JMS clients.
  replicas: 0
  resources:
    requests: { cpu: 500m, memory: 512Mi }
  # More settings, as environment variables: RINGMQ_GATEWAY_MQTT_TOPICS: "#=mqtt;orders/#=orders"
  environment: {}
  # RocketMQ remoting ports of the Service: one for each broker name that the cluster has ever had.
  brokerPorts: 8
  # Serves the HTTP API on port 8083.
  httpApi: false
  # A certificate for clients in place of that in security.tlsSecret, with the keys tls.crt and tls.key.
  tlsSecret: ""
  # Turns on mutual TLS. With the key ca.crt, which signed the clients' certificates.
  clientCaSecret: ""
  service: { type: ClusterIP, annotations: {} }

dashboard:
  enabled: false
  resources:
    requests: { cpu: 100m, memory: 128Mi }
  # Allows changes.
  writable: false
  # Host names under which browsers reach it, besides localhost and those of its Service.
  hosts: []
  # More flags of `ringmq dashboard`.
  flags: []
  # A certificate for browsers in place of that in security.tlsSecret, with the keys tls.crt and tls.key.
  tlsSecret: ""
  service: { type: ClusterIP, annotations: {} }

networkPolicy:
  # Admits only the release's own pods and the peers below, each a list as in `from` of a NetworkPolicy.
  enabled: false
  # To name servers, brokers and gateways. The default is every pod of the release's namespace.
  clients: [{ podSelector: {} }]
  # To gateways only.
  gatewayClients: []
  dashboardUsers: []
  # To metrics and health checks.
  monitoring: []

serviceMonitor:
  # Needs the Prometheus Operator.
  enabled: false
  interval: 15s
  # Labels by which Prometheus selects it.
  labels: {}
  # How Prometheus verifies the certificate in gateway.tlsSecret, as in `tlsConfig` of a ServiceMonitor.
  gatewayTlsConfig: {}
