# A broker and the sequencer: docker compose -f docker/compose.yaml up --build
# From the host: totalorder topics --create orders; totalorder publish orders; totalorder subscribe orders --id me
name: totalorder

services:
  kafka:
    image: apache/kafka:4.1.1
    ports:
      - "127.0.0.1:9092:9092"
    environment:
      KAFKA_NODE_ID: "1"
      KAFKA_PROCESS_ROLES: broker,controller
      KAFKA_CONTROLLER_QUORUM_VOTERS: 1@kafka:9093
      KAFKA_CONTROLLER_LISTENER_NAMES: CONTROLLER
      # There is one listener for the host and one for the other containers.
      KAFKA_LISTENERS: HOST://:9092,INSIDE://:9094,CONTROLLER://:9093
      KAFKA_ADVERTISED_LISTENERS: HOST://localhost:9092,INSIDE://kafka:9094
      KAFKA_LISTENER_SECURITY_PROTOCOL_MAP: HOST:PLAINTEXT,INSIDE:PLAINTEXT,CONTROLLER:PLAINTEXT
      KAFKA_INTER_BROKER_LISTENER_NAME: INSIDE
      KAFKA_AUTO_CREATE_TOPICS_ENABLE: "false"
      KAFKA_OFFSETS_TOPIC_REPLICATION_FACTOR: "1"
      KAFKA_TRANSACTION_STATE_LOG_REPLICATION_FACTOR: "1"
      KAFKA_TRANSACTION_STATE_LOG_MIN_ISR: "1"
      KAFKA_GROUP_INITIAL_REBALANCE_DELAY_MS: "0"
      KAFKA_LOG_DIRS: /var/lib/kafka/data
    volumes:
      - kafka-data:/var/lib/kafka/data
    healthcheck:
      test: ["CMD-SHELL", "/opt/kafka/bin/kafka-broker-api-versions.sh --bootstrap-server localhost:9094 > /dev/null"]
      interval: 5s
      timeout: 10s
      retries: 20

  sequencer:
    build:
      context: ..
      dockerfile: docker/job.Dockerfile
    command: ["sequence", "--config", "/etc/totalorder/local.toml"]
    environment:
      TOTALORDER_BOOTSTRAP_SERVERS: kafka:9094
      TOTALORDER_CHECKPOINT_DIR: /checkpoints/totalorder
    volumes:
      - ../conf:/etc/totalorder:ro
      - checkpoints:/checkpoints
    depends_on:
      kafka:
        condition: service_healthy
    restart: on-failure
    stop_grace_period: 60s

volumes:
  kafka-data:
  checkpoints:
