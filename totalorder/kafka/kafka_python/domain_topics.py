"""Finds out which Kafka topics a domain reads, from the newest key record of its slice log or of its cuts."""

import logging
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from typing import Any, NamedTuple

from totalorder.errors import Error
from totalorder.kafka.transport import Partition, Transport
from totalorder.sequencer.wire.cuts import LAST_CUTS, CutsAssembler, is_key_cut
from totalorder.sequencer.wire.names import DomainTopics
from totalorder.sequencer.wire.slices.log import find_key

_LOG = logging.getLogger("totalorder.subscriber")
_Read = Callable[[int, int], Iterator[Any]]
"""Yields the records of a log from one offset up to but excluding another."""


class TopicList(NamedTuple):
    """The Kafka topics that a sequencer reads, and its `topic_by` if the record shows that."""

    names: frozenset[str]
    topic_by: str | None = None


@dataclass(frozen=True, repr=False)
class DomainTopicList:
    """Looks up a domain's Kafka topics. It is also the ConnectionSettings of the reader that does so.

    A subscriber needs no permission for either log. The lookup therefore has its own short-lived reader, so that a
    denied read cannot disturb the consumers that deliver events.
    """

    domain: str
    bootstrap_servers: str
    kafka: Mapping[str, str]
    broker_timeout_s: float = 5.0

    def look_up(self, transport: Transport | None) -> TopicList | None:
        """Return the topics that the sequencer reads, or None if neither log shows them.

        A `transport` detects a missing or empty log without new connections.
        """
        own = DomainTopics(domain=self.domain)
        for topic, find in ((own.slices, _in_slices), (own.cuts, self._in_cuts)):
            try:
                if (found := self._search(transport, Partition(topic, 0), find)) is not None:
                    return found
            except Error as error:
                _LOG.debug("cannot list the topics of domain %s from %s: %s", self.domain, topic, error)
        return None

    def _search(
        self, transport: Transport | None, log: Partition, find: Callable[[_Read, int, int], TopicList | None]
    ) -> TopicList | None:
        if transport is not None and not (
            transport.partitions(log.topic, once=True) and transport.end_offsets([log], once=True)[log]
        ):
            return None
        # Imported here because importing the subscriber package must not load a Kafka client.
        from totalorder.kafka.log.reader import LogReader

        with LogReader.of(self) as reader:
            ((at, (first, end)),) = reader.held({log.topic: 1}).items()

            def read(begin: int, until: int) -> Iterator[Any]:
                return reader.records({at: (begin, until)})

            return find(read, first, end)

    def _in_cuts(self, read: _Read, first: int, end: int) -> TopicList | None:
        """Search the last records only. They include a key cut."""
        cuts = [(one.value, dict(one.headers)) for one in read(max(first, end - LAST_CUTS), end)]
        for value, headers in reversed(cuts):
            if is_key_cut(headers):
                found = CutsAssembler(domain=self.domain).add(value, headers)
                return TopicList(frozenset(source.topic for cut in found for source in cut.sources))
        return None


def _in_slices(read: _Read, first: int, end: int) -> TopicList | None:
    key = find_key(lambda begin, until: ((one.offset, one.value) for one in read(begin, until)), first, end)
    return (
        None if key is None else TopicList(frozenset(topic.name for topic, _ in key.layout.topics), key.layout.topic_by)
    )
