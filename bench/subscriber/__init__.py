"""`totalorder bench subscriber`: reads the same backlog with a Subscriber and with its plain Kafka clients."""
