"""Logins for every Kafka client: client certificates, and tokens from OIDC, a callback or Amazon MSK IAM.

`logins` reads a login from the Kafka settings. `tokens` obtains and renews its tokens for kafka-python and librdkafka.
Spark's Java client obtains its own, with the settings that `java` writes. `stores` reads TLS certificates and keys.
"""
