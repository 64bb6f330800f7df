# A secured cluster that survives the loss of any one of three nodes. docs/operating/kubernetes.md creates its Secrets.

security:
  enabled: true
  tlsSecret: ringmq-tls
  clusterKeySecret: ringmq-cluster-key
  adminSecret: ringmq-admin

nameServers:
  replicas: 3
controller:
  enabled: true

brokers:
  replicas: 0
replicaSets:
  names: [broker-a]

gateway:
  replicas: 2
dashboard:
  enabled: true
