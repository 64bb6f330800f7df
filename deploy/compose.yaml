# A cluster to try things on: two name servers, two replica sets of three brokers each, a gateway, the web
# dashboard, Prometheus with the alerts, and Grafana. Everybody who reaches the network of these containers can use it.
#
#   docker compose -f deploy/compose.yaml up --build --wait
#   docker compose -f deploy/compose.yaml run --rm cli topic create demo
#   docker compose -f deploy/compose.yaml run --rm cli doctor
#
# Dashboard: http://localhost:8082, Grafana: http://localhost:3000, Prometheus: http://localhost:9090

name: ringmq

x-ringmq: &ringmq
  image: ringmq
  pull_policy: never
  restart: unless-stopped

x-names: &names
  <<: *ringmq
  command: [ringmq-namesrv, --listen, "0.0.0.0:9876", --http-listen, "0.0.0.0:5557", --insecure]

x-broker: &broker
  <<: *ringmq
  depends_on: [names-1, names-2]
  stop_grace_period: 1m
  # Each broker has its own name or number here. RINGMQ_NAME is the same as --name.
  command: [ringmq-broker, --data-dir, /data, --listen, 0.0.0.0, --http-listen, "0.0.0.0:5557", --insecure, --namesrv, "names-1:9876;names-2:9876"]

services:
  # Only one service builds the image: parallel builds of one tag can fail.
  names-1:
    <<: *names
    build: ..
    volumes: ["names-1:/data"]
  names-2:
    <<: *names
    volumes: ["names-2:/data"]

  a-0:
    <<: *broker
    environment: { RINGMQ_BROKER: a, RINGMQ_BROKER_ID: 0, RINGMQ_ROLE: sync_master }
    volumes: ["a-0:/data"]
  a-1:
    <<: *broker
    environment: { RINGMQ_BROKER: a, RINGMQ_BROKER_ID: 1, RINGMQ_ROLE: slave }
    volumes: ["a-1:/data"]
  a-2:
    <<: *broker
    environment: { RINGMQ_BROKER: a, RINGMQ_BROKER_ID: 2, RINGMQ_ROLE: slave }
    volumes: ["a-2:/data"]
  b-0:
    <<: *broker
    environment: { RINGMQ_BROKER: b, RINGMQ_BROKER_ID: 0, RINGMQ_ROLE: sync_master }
    volumes: ["b-0:/data"]
  b-1:
    <<: *broker
    environment: { RINGMQ_BROKER: b, RINGMQ_BROKER_ID: 1, RINGMQ_ROLE: slave }
    volumes: ["b-1:/data"]
  b-2:
    <<: *broker
    environment: { RINGMQ_BROKER: b, RINGMQ_BROKER_ID: 2, RINGMQ_ROLE: slave }
    volumes: ["b-2:/data"]

  gateway:
    <<: *ringmq
    depends_on: [names-1, names-2]
    stop_grace_period: 1m
    command: [ringmq-gateway, --listen, "0.0.0.0:10920", --http-listen, "0.0.0.0:5557", --insecure, --namesrv, "names-1:9876;names-2:9876"]
    # MQTT and AMQP. RocketMQ clients are sent to the container's own address, so they run on this network.
    ports: ["127.0.0.1:1883:1883", "127.0.0.1:5672:5672"]
  dashboard:
    <<: *ringmq
    depends_on: [names-1, names-2]
    command: [ringmq, dashboard, --listen, 0.0.0.0, --insecure, --namesrv, "names-1:9876;names-2:9876"]
    ports: ["127.0.0.1:8082:8082"]

  cli:
    <<: *ringmq
    restart: "no"
    profiles: [tools]
    entrypoint: [ringmq]
    command: [cluster, status]
    environment: { NAMESRV_ADDR: "names-1:9876;names-2:9876" }

  # Writes the alerts and the dashboard of this version for the two below.
  files:
    <<: *ringmq
    restart: "no"
    entrypoint: [sh, -c]
    command: ["ringmq generate prometheus-rules > alerts.yml && ringmq generate grafana-dashboard > ringmq.json"]
    volumes: ["files:/data"]
  prometheus:
    image: prom/prometheus
    depends_on: { files: { condition: service_completed_successfully } }
    ports: ["127.0.0.1:9090:9090"]
    volumes: ["files:/ringmq:ro"]
    configs: [{ source: prometheus, target: /etc/prometheus/prometheus.yml }]
  grafana:
    image: grafana/grafana
    depends_on: [prometheus]
    ports: ["127.0.0.1:3000:3000"]
    environment: { GF_AUTH_ANONYMOUS_ENABLED: "true", GF_AUTH_ANONYMOUS_ORG_ROLE: Viewer }
    volumes: ["files:/ringmq:ro"]
    configs:
      - { source: datasource, target: /etc/grafana/provisioning/datasources/prometheus.yaml }
      - { source: dashboards, target: /etc/grafana/provisioning/dashboards/ringmq.yaml }

configs:
  prometheus:
    content: |
      rule_files: [/ringmq/alerts.yml]
      scrape_configs:
        - job_name: ringmq
          scrape_interval: 10s
          static_configs:
            - targets: [names-1:5557, names-2:5557, a-0:5557, a-1:5557, a-2:5557, b-0:5557, b-1:5557, b-2:5557, gateway:5557]
  datasource:
    content: |
      apiVersion: 1
      datasources:
        - { name: Prometheus, type: prometheus, url: "http://prometheus:9090", isDefault: true }
  dashboards:
    content: |
      apiVersion: 1
      providers:
        - { name: RingMQ, type: file, options: { path: /ringmq } }

volumes: { names-1: , names-2: , a-0: , a-1: , a-2: , b-0: , b-1: , b-2: , files: }
