"""Decides why a stamped record is missing from within its log: compaction removed it, or it is lost."""

import logging
from collections.abc import Callable

from totalorder.kafka.transport import Partition, Transport
from totalorder.sequencer.wire.stamps import KafkaTopic, Source
from totalorder.subscriber.delivery.event_partition import MissingEvent

_LOG = logging.getLogger("totalorder.subscriber")


class RemovedRecords:
    """Sends requests only when a stamped record is missing. Its methods may raise BrokerUnavailable.

    Retention deletes the start of a log, which a consumer reports as an error. Compaction leaves gaps within the log,
    which a consumer passes in silence. It also passes offsets that a truncated log has reused for aborted records, so
    a gap counts as compaction only if the topic's policy allows that.
    """

    def __init__(self, transport: Transport, position: Callable[[Partition], int], *, needs_all: bool = False) -> None:
        self._needs_all = needs_all
        """Whether the consumer needs every event. Its start has refused the topics that it saw to be compacted."""
        self._transport = transport
        self._position = position
        self._compacted: set[KafkaTopic] = set()

    def passed_to(self, missing: MissingEvent) -> int | None:
        """Return the offset below which all records have arrived, if the consumer has passed the missing one.

        The partition must be assigned. No record follows a gap at the end of the log, so only the position shows it.
        """
        end = self._position(Partition.of(missing.source))
        return end if end > missing.offset and self._exists(missing.source) else None

    def is_compacted(self, source: Source) -> bool:
        """Return whether compaction explains the gaps in a partition. A policy that ACLs hide usually does."""
        if source.kafka_topic in self._compacted:
            return True
        if not self._exists(source):
            return False

        policy = self._transport.cleanup(source.topic)
        if policy is None and self._needs_all:
            _LOG.warning(
                "records were removed from within Kafka topic %r, whose cleanup.policy ACLs hide. They count as lost. "
                'If the topic is compacted, and only the last value of each key matters, pass initial="earliest"',
                source.topic,
            )
            return False
        if policy is None:
            _LOG.warning(
                "records were removed from within Kafka topic %r, whose cleanup.policy ACLs hide: skipping them as "
                "compacted. Grant DescribeConfigs on the topic to have this checked",
                source.topic,
            )
        elif "compact" in policy:
            _LOG.info("skipping events that compaction has removed from Kafka topic %r", source.topic)
        else:
            return False

        self._compacted.add(source.kafka_topic)
        return True

    def _exists(self, source: Source) -> bool:
        return self._transport.topic_id(source.topic) == source.topic_id
