"""Event partitions for tests."""

from totalorder.sequencer.wire.stamps import Source


def src(topic: str, partition: int = 0, topic_id: str | None = None) -> Source:
    """Return a partition of a Kafka topic. The default id is that of its first incarnation: `id-a` for `a`."""
    return Source(topic, f"id-{topic}" if topic_id is None else topic_id, partition)


def bare(topic: str, partition: int = 0) -> Source:
    """Return a partition without a topic id."""
    return Source(topic, "", partition)
