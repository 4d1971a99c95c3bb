"""`totalorder demo --cdc`, and the PostgreSQL, Kafka Connect and Debezium that it shares with benchmarks and tests."""
