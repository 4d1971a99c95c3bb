"""Counts each id's parked events, on the dead-letter topics that a domain's subscribers have announced."""

from collections import Counter
from collections.abc import Iterable, Iterator
from contextlib import suppress

from totalorder.errors import BrokerUnavailable, SettingsError, WireError
from totalorder.kafka.kafka_python.probe import KafkaProbe, Offsets
from totalorder.kafka.transport import Record
from totalorder.monitoring.observation import ParkedEvents
from totalorder.subscriber.api.dead_letter import ParkedEvent, announced_topic


class _Topic:
    """What has been read of one dead-letter topic. It keeps no payloads."""

    def __init__(self, topic_id: str) -> None:
        self.topic_id = topic_id
        self.read_to: Offsets = {}
        self.ids: dict[tuple[int, bytes | None], str] = {}
        """The subscriber id of each parked event, by the partition and key of its record."""

    def add(self, record: Record, domain: str) -> None:
        place = record.partition, record.key
        if record.value is None:
            self.ids.pop(place, None)
            return
        with suppress(WireError):  # The topic also has the notes of replays.
            about = ParkedEvent.read(record).about
            if about.domain == domain:
                self.ids[place] = about.id


class ParkedCounter:
    """Reads only the records that are new since the last count."""

    def __init__(self, probe: KafkaProbe, domain: str) -> None:
        self._probe = probe
        self._domain = domain
        self._topics: dict[str, _Topic] = {}

    def count(self, position_keys: Iterable[bytes]) -> Iterator[ParkedEvents]:
        """Yields the counts that are not 0, and each topic that cannot be read, given the positions topic's keys."""
        names = {name for key in position_keys if (name := announced_topic(key)) is not None}
        for name in sorted(names):
            try:
                with self._probe.session():
                    counts = self._count(name)
            except SettingsError, BrokerUnavailable:  # The rest of the status does not need this topic.
                yield ParkedEvents(topic=name, id=None, events=None)
                continue
            for id_, events in sorted(counts.items()):
                yield ParkedEvents(topic=name, id=id_, events=events)

    def _count(self, name: str) -> Counter[str]:
        probe = self._probe
        if (info := probe.topics([name]).get(name)) is None:
            self._topics.pop(name, None)
            return Counter()
        if len(info.online) < len(info.leaders):
            raise BrokerUnavailable(f"A partition of {name} has no leader")
        if name not in self._topics or self._topics[name].topic_id != info.topic_id:
            self._topics[name] = _Topic(info.topic_id)

        topic = self._topics[name]
        starts = probe.starts(info.online)
        ends = probe.ends(info.online)
        spans = {at: (max(starts[at], topic.read_to.get(at, 0)), end) for at, end in ends.items()}
        for record in probe.records(spans):
            topic.add(record, self._domain)
        topic.read_to = ends
        return Counter(topic.ids.values())
