"""Timeouts with which Spark's Java Kafka clients leave a frozen broker.

The Java client gives up on a connection only when a request times out, by default after 30 s, and it may then wait as
long for a new connection to the same broker. It extends the timeout by any delay that a quota imposes.
"""

from totalorder.kafka.config import MAX_IDLE, MAX_IDLE_MS

_MIN_S, _JAVA_DEFAULT_S = 5.0, 30.0
_METADATA_AGE_MS = 3_000
"""By default, a client whose broker is silent would keep its leaders for five minutes."""
_RECONNECT_BACKOFF_MS = 1_000
"""A client waits for a pending connection instead of asking another broker for metadata. By default it reconnects to
the frozen broker before it retries the metadata request, so it can repeat that wait until its records expire.
"""


def java_timeouts(request_timeout_s: float) -> dict[str, str]:
    """Returns Spark options that limit a request to about this time. The user's settings should override them."""
    timeout_ms = str(round(1000 * min(_JAVA_DEFAULT_S, max(_MIN_S, request_timeout_s))))
    return {
        "kafka.request.timeout.ms": timeout_ms,
        "kafka.metadata.max.age.ms": str(_METADATA_AGE_MS),
        "kafka.reconnect.backoff.ms": str(_RECONNECT_BACKOFF_MS),
        f"kafka.{MAX_IDLE}": str(MAX_IDLE_MS),
        # Before Kafka 4.0, a client whose brokers all have new addresses does not return to the bootstrap servers.
        "kafka.metadata.recovery.strategy": "rebootstrap",
    }
