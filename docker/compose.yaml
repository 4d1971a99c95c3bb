# A whole domain on one machine, for trying it out: docker compose -f docker/compose.yaml up --build
# From the host: totalorder topics --create orders; totalorder publish orders; totalorder subscribe orders --id me
# Grafana is at http://localhost:3000, Prometheus at http://localhost:9090 and the relay at http://localhost:8470.
# Nothing requires a login, so all ports are published on loopback only.
name: totalorder

x-broker: &broker
  image: apache/kafka:4.4.0
  healthcheck:
    test: ["CMD-SHELL", "/opt/kafka/bin/kafka-broker-api-versions.sh --bootstrap-server localhost:19092 > /dev/null"]
    interval: 10s
    timeout: 20s
    retries: 20

x-broker-settings: &broker-settings
  CLUSTER_ID: dG90YWxvcmRlci1sb2NhbA
  KAFKA_PROCESS_ROLES: broker,controller
  KAFKA_CONTROLLER_QUORUM_VOTERS: 1@kafka-1:19093,2@kafka-2:19093,3@kafka-3:19093
  KAFKA_CONTROLLER_LISTENER_NAMES: CONTROLLER
  # There is one listener for the host and one for the other containers.
  KAFKA_LISTENERS: HOST://:9092,INSIDE://:19092,CONTROLLER://:19093
  KAFKA_LISTENER_SECURITY_PROTOCOL_MAP: HOST:PLAINTEXT,INSIDE:PLAINTEXT,CONTROLLER:PLAINTEXT
  KAFKA_INTER_BROKER_LISTENER_NAME: INSIDE
  KAFKA_AUTO_CREATE_TOPICS_ENABLE: "false"
  KAFKA_DEFAULT_REPLICATION_FACTOR: "3"
  KAFKA_MIN_INSYNC_REPLICAS: "2"
  KAFKA_LOG_DIRS: /var/lib/kafka/data
  KAFKA_HEAP_OPTS: -Xmx512m

x-totalorder: &totalorder
  build:
    context: ..
    dockerfile: docker/job.Dockerfile
  environment: &totalorder-settings
    TOTALORDER_BOOTSTRAP_SERVERS: kafka-1:19092,kafka-2:19092,kafka-3:19092
  depends_on:
    sequencer:
      condition: service_healthy
  healthcheck:
    test: ["CMD", "python", "-c", "import urllib.request as r; r.urlopen('http://127.0.0.1:9464/readyz')"]
    interval: 10s
    start_period: 5m
  restart: on-failure
  stop_grace_period: 60s

services:
  kafka-1:
    <<: *broker
    ports: ["127.0.0.1:9092:9092"]
    environment:
      <<: *broker-settings
      KAFKA_NODE_ID: "1"
      KAFKA_ADVERTISED_LISTENERS: HOST://localhost:9092,INSIDE://kafka-1:19092
    volumes: ["kafka-1:/var/lib/kafka/data"]

  kafka-2:
    <<: *broker
    ports: ["127.0.0.1:9093:9092"]
    environment:
      <<: *broker-settings
      KAFKA_NODE_ID: "2"
      KAFKA_ADVERTISED_LISTENERS: HOST://localhost:9093,INSIDE://kafka-2:19092
    volumes: ["kafka-2:/var/lib/kafka/data"]

  kafka-3:
    <<: *broker
    ports: ["127.0.0.1:9094:9092"]
    environment:
      <<: *broker-settings
      KAFKA_NODE_ID: "3"
      KAFKA_ADVERTISED_LISTENERS: HOST://localhost:9094,INSIDE://kafka-3:19092
    volumes: ["kafka-3:/var/lib/kafka/data"]

  sequencer:
    <<: *totalorder
    command: [sequence, --config=/etc/totalorder/local.toml, --metrics-port=9464, --metrics-host=0.0.0.0]
    environment:
      <<: *totalorder-settings
      TOTALORDER_CHECKPOINT_DIR: /checkpoints/totalorder
    volumes:
      - ../conf:/etc/totalorder:ro
      - checkpoints:/checkpoints
    depends_on:
      kafka-1: {condition: service_healthy}
      kafka-2: {condition: service_healthy}
      kafka-3: {condition: service_healthy}

  # It keeps live delivery going while the sequencer is down, so it must start without it.
  sampler:
    <<: *totalorder
    command: [sample, --wait, --metrics-port=9464, --metrics-host=0.0.0.0]
    depends_on: {}

  lineage:
    <<: *totalorder
    command: [lineage, --config=/etc/totalorder/lineage.toml, --metrics-port=9464, --metrics-host=0.0.0.0]
    environment:
      <<: *totalorder-settings
      TOTALORDER_TABLES: /tables/totalorder
    volumes:
      - ../conf:/etc/totalorder:ro
      - tables:/tables

  relay:
    <<: *totalorder
    command: [relay, --listen=0.0.0.0:8470, --public, --live, --metrics-port=9464, --metrics-host=0.0.0.0]
    ports: ["127.0.0.1:8470:8470"]
    # A live relay serves while the sequencer is unhealthy. It fails and restarts until the domain exists.
    depends_on:
      sequencer: {condition: service_started}

  # It reports on the domain from Kafka alone, so it must not wait for the sequencer.
  status:
    <<: *totalorder
    command: [status, --metrics-port=9464, --metrics-host=0.0.0.0]
    depends_on: {}

  prometheus:
    image: prom/prometheus:v3.5.0
    command: [--config.file=/etc/totalorder/prometheus.yml, --storage.tsdb.path=/prometheus]
    ports: ["127.0.0.1:9090:9090"]
    volumes:
      - ../conf:/etc/totalorder:ro
      - prometheus:/prometheus

  grafana:
    image: grafana/grafana:12.1.0
    environment:
      GF_AUTH_ANONYMOUS_ENABLED: "true"
      GF_AUTH_DISABLE_LOGIN_FORM: "true"
      GF_SECURITY_DISABLE_INITIAL_ADMIN_CREATION: "true"
      GF_DASHBOARDS_DEFAULT_HOME_DASHBOARD_PATH: /etc/grafana/dashboards/totalorder.json
    ports: ["127.0.0.1:3000:3000"]
    volumes:
      - ./grafana:/etc/grafana/provisioning:ro
      - ../conf/grafana-dashboard.json:/etc/grafana/dashboards/totalorder.json:ro

volumes:
  kafka-1:
  kafka-2:
  kafka-3:
  checkpoints:
  tables:
  prometheus:
