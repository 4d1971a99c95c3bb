"""Reads one site for a merge. Its generators block, and run in that site's thread."""

from collections.abc import Generator, Iterator, Mapping, Sequence
from contextlib import ExitStack, closing, suppress
from dataclasses import dataclass
from itertools import chain
from typing import Any, NamedTuple

from totalorder.errors import Contradiction, EventsLost, SequencerUnavailable
from totalorder.kafka.factory import Client
from totalorder.sequencer.wire.names import DomainTopics
from totalorder.sequencer.wire.stamps import Source
from totalorder.sites.core.items import Item
from totalorder.sites.core.position import UNKNOWN_G, Cursor, Within
from totalorder.sites.core.stamps import AwaitedStamps
from totalorder.sites.federation import Site
from totalorder.sites.session.client import KafkaSiteClient, check_history, reader_arguments
from totalorder.sites.session.runs import TimedRun
from totalorder.sites.session.timed_reader import Timed, TimedReader
from totalorder.sites.session.transports import SiteTransports
from totalorder.subscriber.batch import bytes_of
from totalorder.subscriber.event import Event, Lost
from totalorder.subscriber.position import Position

_POLL_S = 0.2


class Update(NamedTuple):
    """The next items of a site's stream, with the arguments of `Lane.add`.

    With `passed`, the stream has sent every event below these offsets.
    """

    items: Sequence[Item]
    frontier_ms: int
    g: int
    passed: Mapping[Source, int] | None = None


def after_event(updates: Iterator[Update | None], g: int, event: Within) -> Generator[Update | None, None, bool]:
    """Yield what follows a live event in a stream that starts after `g`, without the event's stamp.

    Returns False, before any update, unless the stream has the event without a stamp and with the same sort key.
    """
    for update in updates:
        keys = [] if update is None else [item.within for item in update.items]
        if update is not None and event in keys:
            update = update._replace(items=update.items[keys.index(event) + 1 :])
            break
        if update is not None and update.frontier_ms >= event.slice_ms:
            return False
        yield None
    else:
        return False

    for each in chain([update], updates):
        # A lane takes a new g to cover the event, which the stamps so far may not.
        yield each._replace(g=g) if each is not None and each.frontier_ms < event.slice_ms else each
    return True


@dataclass(frozen=True)
class SiteStream:
    """The topics to read at a site whose stamps topic has the id `log`. Its generators yield None while they wait."""

    site: Site
    log: str
    topics: frozenset[str]
    client: Client
    live: bool
    max_buffered: int

    def _connect(self) -> closing[KafkaSiteClient]:
        return closing(KafkaSiteClient(self.site, self.client))

    def times(self) -> Iterator[Update | None]:
        """Yield only the frontier."""
        last_ms = 0
        with self._connect() as client:
            for time_ms in client.slice_times():
                yield Update((), time_ms, UNKNOWN_G) if time_ms > last_ms else None
                last_ms = time_ms

    def events(self, g: int, within: Within | None, cursor: Cursor | None) -> Iterator[Update | None]:
        """Yield the events after `g`, or after the live event `within`. See KafkaLinks.follow for `cursor`."""
        if cursor is not None and cursor.last_ms and (g == UNKNOWN_G or within is not None):
            with self._connect() as client:
                check_history(client.transport, self.site, cursor)
            cursor = None
        if g == UNKNOWN_G:
            with self._connect() as client:
                g = client.locate(self.topics, "earliest")

        may_order_again = self.live
        while within is not None:
            with self._connect() as client, suppress(SequencerUnavailable):
                if not (may_order_again and client.is_job_down()):
                    g, within = client.stamp_of(self.log, g, within), None
            if within is not None and may_order_again:
                with closing(self._read(g)) as updates:
                    may_order_again = yield from after_event(updates, g, within)
            yield None  # A site whose job is needed, and down, holds delivery back like any other late site.
        yield from self._read(g, cursor)

    def _open(self, transports: SiteTransports, g: int, cursor: Cursor | None) -> TimedReader[Any]:
        names, limit = DomainTopics(domain=self.site.domain), self.max_buffered
        with ExitStack() as failing:
            plain = failing.enter_context(closing(transports.open(prompt=names.own(), max_poll_records=limit)))
            live = failing.enter_context(closing(transports.open(is_live=True, max_poll_records=limit)))
            if cursor is not None and cursor.last_ms:
                check_history(live, self.site, cursor)

            settings = reader_arguments(self.site, self.client) | {"transport": plain, "live_transport": live}
            start = Position(self.site.domain, self.log, g)
            reader = TimedReader[Any](
                self.topics, start=start, on_lost="skip", live=self.live, max_buffered=limit, **settings
            )
            failing.pop_all()
        return reader

    def _read(self, g: int, cursor: Cursor | None = None) -> Generator[Update | None]:
        names, last = DomainTopics(domain=self.site.domain), (0, g)
        transports = SiteTransports(self.site, self.client, [names.stamps, names.grants, names.slices])
        with self._open(transports, g, cursor) as reader, closing(AwaitedStamps()) as stamps:
            reader.report_stamps(stamps.settle)
            while True:
                items = self._items(reader.poll_runs(_POLL_S, self.max_buffered), last[0], stamps)
                frontier = (reader.frontier_ms, reader.frontier.g)
                passed = reader.passed() if frontier[0] > last[0] else None
                if frontier[0] and not last[0]:
                    transports.end_start()
                yield Update(items, *frontier, passed) if items or frontier != last else None
                last = frontier

    def _items(self, timed: list[Timed], complete_ms: int, stamps: AwaitedStamps) -> list[Item]:
        firsts_ms = (each.times_ms[0] if isinstance(each, TimedRun) else each[0] for each in timed)
        if early := [slice_ms for slice_ms in firsts_ms if 0 < slice_ms <= complete_ms]:
            raise Contradiction(
                f"Event arrived after its slice: site {self.site.name!r} was complete through {complete_ms}, and then "
                f"had an event with slice time {early[0]}",
                remedy="Check whether the site's slice log was recreated",
            )

        items = list[Item]()
        for each in timed:
            if isinstance(each, TimedRun):
                items += each.items(stamps)
            else:
                items.append(self._item(*each, stamps))
        return items

    def _item(self, slice_ms: int, found: Event | Lost, stamps: AwaitedStamps) -> Item:
        source = Source(found.kafka_topic, found.topic_id, found.partition)
        if isinstance(found, Lost):
            record = (source, found.last_offset) if self.live and slice_ms else None
            return Item(slice_ms, found.g, found.topic, found, record)
        if not slice_ms:
            raise EventsLost(
                f"Event has no slice time: {found.kafka_topic}[{found.partition}]@{found.offset} at site "
                f"{self.site.name!r} is older than the site's slice log, so it has no place in the federation's order",
                remedy='Use start="earliest" or start="now", or read that site on its own',
            )
        size = bytes_of(found)
        if self.live:
            stamp = stamps.of(source, found.offset)
            return Item(slice_ms, stamp.g or None, found.topic, found, (source, found.offset), stamp, size=size)
        return Item(slice_ms, found.g, found.topic, found, size=size)
