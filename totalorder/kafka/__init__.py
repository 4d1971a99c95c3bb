"""All Kafka client code: settings, errors, retries and the transports that subscribers read through.

`transport` defines the interface that the rest of the project uses, and `base_transport` holds the logic that both
implementations share: outages, topic ids and deleted records. `factory` imports the chosen client only when it is
needed. This package knows nothing about ordering.
"""
