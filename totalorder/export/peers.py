"""Reads what other regions have: their ordered topics, their exports' selections and the federation's seals."""

from collections.abc import Iterable, Iterator, Mapping
from contextlib import AbstractContextManager, closing, contextmanager
from functools import cached_property
from typing import NamedTuple, Self

from pydantic import ValidationError

from totalorder.errors import SettingsError, StateError
from totalorder.export import records
from totalorder.export.settings import ExportSettings
from totalorder.export.state import TopicState
from totalorder.kafka.producing.inspector import TopicInspector
from totalorder.kafka.producing.state import State, StateWriter
from totalorder.kafka.topic_names import check_topic_name
from totalorder.kafka.transport import Record
from totalorder.sites.core.membership import Membership
from totalorder.sites.core.position import FederationPosition
from totalorder.sites.core.saved import KEY_PREFIX, decode_saved, key_prefix
from totalorder.sites.core.schedule import Topics
from totalorder.sites.federation import Federation, Site
from totalorder.sites.session.client import KafkaSiteClient

_FIRST_WINDOW = 64


class NoExport(SettingsError):
    """No export has saved a position for the topic."""


class Peer(NamedTuple):
    """Where another region's ordered topic is."""

    site: Site
    topic: str

    @classmethod
    def parse(cls, text: str, federation: Federation, settings: ExportSettings) -> Self:
        """Parses SITE or SITE/TOPIC. The default is the name of the export's own topic."""
        name, slash, topic = text.partition("/")
        if slash:
            check_topic_name(topic, "the peer")
        return cls(federation.site(name), topic or settings.to)

    def __str__(self) -> str:
        return f"{self.site.name}/{self.topic}"


class KafkaCopy:
    """The Copy on a cluster, as of the commit of `saved`. Its export may go on writing."""

    def __init__(self, label: str, topic: str, inspector: TopicInspector, saved: State, federation: str) -> None:
        self.label, self._topic, self._inspector = label, topic, inspector
        try:
            self.state = TopicState.model_validate(saved.get("export"))
        except ValidationError:
            raise StateError(f"Invalid saved position: no export wrote that of {label}") from None
        if saved.get("domain") != KEY_PREFIX + federation:
            raise SettingsError(
                f"Topic has another order: {label} is not an export of federation {federation!r}",
                remedy="Check --to, and name a peer's topic as SITE/TOPIC",
            )
        self.position = FederationPosition.parse(saved.get("position", ""))

    @cached_property
    def _offsets(self) -> range:
        info = self._inspector.describe(self._topic)
        if info is None or info.id != self.state.topic_id:
            raise StateError(f"Ordered topic was deleted or recreated: {self.label} no longer has the exported records")
        if info.partitions != 1:
            raise several_partitions(self.label, info.partitions)
        return self._inspector.settled_ranges(self._topic, 1)[0]

    @cached_property
    def first(self) -> int:
        """See Copy."""
        start, size = self._offsets.start, _FIRST_WINDOW
        while start < self._offsets.stop:
            found = self._read(range(start, min(start + size, self._offsets.stop)))
            if numbers := [number for record in found if (number := records.sequence_of(record.headers))]:
                return min(numbers[0], self.state.sequence + 1)
            start, size = start + size, size * 2
        return self.state.sequence + 1

    def record(self, sequence: int) -> Record | None:
        """See Copy. Each record takes at least one offset, so every step goes back by at least the numbers between."""
        start, end = self._offsets.start, self._offsets.stop
        if not 0 < sequence <= self.state.sequence:
            return None
        while (found := self._inspector.last(self._topic, 0, range(start, end))) is not None:
            number = records.sequence_of(found.headers) or sequence + 1
            if number <= sequence:
                return found if number == sequence else None
            end = found.offset - (number - sequence) + 1
        return None

    def records(self, after: int, through: int) -> Iterator[Record]:
        """See Copy."""
        if after == through:
            return
        first, last = self._required(after + 1), self._required(through)
        for expected, record in enumerate(self._read(range(first.offset, last.offset + 1)), after + 1):
            if records.sequence_of(record.headers) != expected:
                raise self._missing(expected)
            yield record

    def _required(self, sequence: int) -> Record:
        if (found := self.record(sequence)) is None:
            raise self._missing(sequence)
        return found

    def _missing(self, sequence: int) -> StateError:
        return StateError(
            f"Record is missing: {self.label} does not have number {sequence} in its place",
            remedy="Kafka has deleted or lost it, or another client has written to the topic. Use another region",
        )

    def _read(self, offsets: range) -> Iterator[Record]:
        return self._inspector.read(self._topic, {0: offsets})[0]


def several_partitions(label: str, partitions: int) -> SettingsError:
    """Returns the error for a topic that cannot be compared or copied."""
    return SettingsError(
        f"Too many partitions: {label} has {partitions}", remedy="Regions compare and copy only topics with one"
    )


@contextmanager
def open_copy(label: str, topic: str, servers: str, kafka: Mapping[str, str], federation: str) -> Iterator[KafkaCopy]:
    """Yields an ordered topic without disturbing its export. Raises NoExport."""
    with closing(StateWriter(f"{topic}.position", servers, kafka)) as states:
        if (saved := states.read()) is None:
            raise NoExport(
                f"No export found: {label} has no saved position at {servers}",
                remedy="Check --to and the brokers. If a peer's topic has another name, give it as SITE/TOPIC",
            )
        yield KafkaCopy(label, topic, states.inspector, saved, federation)


def open_peer(peer: Peer, federation: Federation) -> AbstractContextManager[KafkaCopy]:
    """Like `open_copy`, for a peer's ordered topic."""
    return open_copy(str(peer), peer.topic, peer.site.bootstrap_servers, peer.site.kafka, federation.name)


def check_other(peer: KafkaCopy, own: TopicState | None) -> None:
    """Raises SettingsError if the peer's topic is the export's own."""
    if own is not None and own.topic_id == peer.state.topic_id:
        raise SettingsError(f"Peer is this export: {peer.label} is its own topic", remedy="Name another region")


def read_membership(federation: Federation, sites: Iterable[str]) -> Membership:
    """Returns the members and seals that these sites know of."""
    membership = Membership(federation.name, federation.ranks)
    for name in sorted(set(sites)):
        with closing(KafkaSiteClient(federation.site(name))) as client:
            log, values = client.membership()
        membership.check_site(name, log, membership.add(values))
    return membership


def read_topics(federation: Federation, site: str, subscriber: str) -> Topics | None:
    """Returns the topics that an id has last chosen, if it has a position at this site."""
    with closing(KafkaSiteClient(federation.site(site))) as client:
        values = client.read(subscriber, key_prefix(federation.name, subscriber)).values()
    newest_first = sorted(map(decode_saved, values), key=lambda saved: saved.age, reverse=True)
    return next((saved.progress.schedule[-1].topics for saved in newest_first if saved.progress is not None), None)


def home_of(settings: ExportSettings, federation: Federation) -> str:
    """Returns the site that stores the export's subscription."""
    return settings.home or federation.sites[0].name
