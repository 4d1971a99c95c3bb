"""The gateway from an edge group to Kafka."""
