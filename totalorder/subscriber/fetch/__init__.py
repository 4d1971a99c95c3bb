"""Connects the pure state machines to Kafka.

`DomainFetcher` carries out the reads that a machine asks for and passes the records to it. `seek` and `stamps_scanner`
find the offsets at which a position starts. Events that the machine has ordered wait in `ReadyQueue` for the
application.
"""
