"""Describes and creates the Kafka topics of a domain, and reads what the sequencer job last wrote to them."""
