"""Runs Kafka and whole domains on this machine, with the Java, jars and child processes that they need."""
