"""The transactional producer of exports, `KafkaPositions` and edge gateways (docs/adr/0051).

`producer` speaks Kafka's protocol through `brokers`, `writer` adds settings and error messages, and `state` saves a
position in each transaction. `inspector` describes and reads back the topics. `idempotent` is the producer of a
Service's requests, which need no transactions. The other modules do no I/O.
"""
