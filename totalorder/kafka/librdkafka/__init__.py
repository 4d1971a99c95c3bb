"""The Transport for `client="confluent"`, built on librdkafka through confluent-kafka.

`config` translates Java-style settings. `transport` and `consumer` serve a subscriber.
"""
