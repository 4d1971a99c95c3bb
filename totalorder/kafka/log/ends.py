"""Finds where the Kafka topics of a subscriber end, and how far a domain has stamped them."""

import math
import re
import time
from collections.abc import Mapping

from totalorder.errors import BrokerUnavailable
from totalorder.kafka.connection.ends import EndsClient, Selection
from totalorder.kafka.kafka_python.domain_topics import DomainTopicList, TopicList
from totalorder.kafka.log.reader import LogReader
from totalorder.kafka.topic_ids import NamedPartition
from totalorder.kafka.topic_names import is_topic_name
from totalorder.kafka.transport import headers_of
from totalorder.sequencer.wire.cuts import KEY_EVERY, Cut, CutsAssembler
from totalorder.sequencer.wire.names import DomainTopics
from totalorder.sequencer.wire.stamps import Source

_TIMEOUT_S = 5.0
_RELIST_S = 5.0


class DomainEnds:
    """Connects on first use. Its methods raise BrokerUnavailable after a few seconds. Not thread-safe."""

    def __init__(self, domain: str, bootstrap_servers: str, kafka: Mapping[str, str]) -> None:
        self._list = DomainTopicList(domain, bootstrap_servers, kafka, _TIMEOUT_S)
        self._client = EndsClient(bootstrap_servers, kafka, timeout_s=_TIMEOUT_S)
        self._reader, self._own = LogReader.of(self._list), frozenset(DomainTopics(domain=domain).own())
        self._services, self._history = DomainTopics(domain=domain).services, DomainTopics(domain=domain).history
        self._selected: tuple[object, float, Selection] = None, 0.0, Selection(frozenset())
        """The arguments of the last `ends`, until when their selection is valid, and that selection."""

    def close(self) -> None:
        """Closes the connections."""
        self._client.close()
        self._reader.close()

    def ends(
        self,
        topics: frozenset[str],
        pattern: str | None,
        topic_by: str,
        also: frozenset[str] = frozenset(),
        *,
        is_stable: bool = False,
    ) -> dict[Source, int]:
        """Returns the high watermarks of all partitions that can hold events of these pub/sub topics.

        `topic_by` is empty if it is unknown. Unless it is "topic", any Kafka topic of the domain can hold them.
        The result includes the Kafka topics in `also`. With `is_stable`, it has the last stable offsets, which can
        precede acknowledged records while a transaction is open.
        """
        given = topics, pattern, topic_by, also
        if self._selected[0] != given or time.monotonic() >= self._selected[1]:
            listed = TopicList(frozenset(), topic_by) if topic_by == "topic" else self._listed()
            topic_by, names = topic_by or listed.topic_by or "", listed.names - self._own
            if topic_by in ("topic", ""):
                names = frozenset(filter(is_topic_name, topics if topic_by else topics | names))
            names |= topics & {self._services}  # It is its own pub/sub topic, and the job may be about to admit it.
            others = self._skipped_by(pattern)
            selection = Selection(names | also, pattern if topic_by in ("topic", "") else None, others)
            self._selected = given, math.inf if topic_by == "topic" else time.monotonic() + _RELIST_S, selection
        return self._client.current_ends(self._selected[2], is_stable=is_stable)

    def _skipped_by(self, pattern: str | None) -> frozenset[str]:
        """Returns the topics that a pattern skips. An older domain may read an application's `<domain>.history`."""
        skipped = self._own | {self._services}
        if pattern is None or not re.fullmatch(pattern, self._history):
            return skipped
        listed = self._list.look_up(None)
        return skipped if listed is not None and self._history in listed.names else skipped | {self._history}

    def _listed(self) -> TopicList:
        if (listed := self._list.look_up(None)) is None:
            own = DomainTopics(domain=self._list.domain)
            raise BrokerUnavailable(
                f"Neither {own.slices} nor {own.cuts} shows which Kafka topics the domain reads",
                remedy="Check the brokers, and grant this client Read on one of the two",
            )
        return listed

    def first_records(self, ranges: Mapping[Source, tuple[int, int]]) -> dict[Source, int]:
        """Returns the offset of the first committed record in each range that has one."""
        sources = {NamedPartition(source.topic, source.partition): source for source in ranges}
        wanted, found = {at: ranges[source] for at, source in sources.items()}, dict[Source, int]()
        for record in self._reader.records(wanted, trimmed=True, is_ahead=lambda at: sources[at] in found):
            found.setdefault(sources[NamedPartition(record.topic, record.partition)], record.offset)
        return found


def stamped_ends(domain: str, bootstrap_servers: str, kafka: Mapping[str, str], number: int) -> dict[Source, int]:
    """Returns the offsets at which the cut `number` ends, or 0 the start offsets. It is empty if the cut is too old.

    Raises Error if the cuts cannot be read.
    """
    topic, assembler, cuts = DomainTopics(domain=domain).cuts, CutsAssembler(domain=domain), dict[int, Cut]()
    with LogReader(bootstrap_servers, kafka, _TIMEOUT_S) as reader:
        ((at, (first, end)),) = reader.held({topic: 1}).items()
        for record in reader.records({at: (max(first, end - 4 * KEY_EVERY), end)}, trimmed=True):
            cuts |= {cut.cut: cut for cut in assembler.add(record.value, headers_of(record))}
    ends: dict[Source, int] = {}
    for each in range(number, max(cuts) + 1) if number in cuts or number + 1 in cuts else ():
        if (cut := cuts.get(each)) is not None:  # Later cuts show where the sources start that were added since.
            ends = dict(zip(cut.sources, (cut.ends if each == number else cut.begins).tolist(), strict=True)) | ends
    return ends
