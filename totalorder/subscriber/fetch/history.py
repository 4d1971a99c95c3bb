"""Refuses a position whose history Kafka has lost, and finds where to continue (docs/adr/0059).

A position is refused only on evidence. Stamps or slices that have expired prove nothing.
"""

from collections.abc import Callable, Iterator
from contextlib import suppress
from datetime import UTC, datetime
from typing import Literal

from totalorder.errors import EventsLost, HistoryLost, SettingsError
from totalorder.kafka.scan import RangeCache, read_onward
from totalorder.kafka.transport import Partition, Transport
from totalorder.sequencer.wire.names import DomainTopics
from totalorder.sequencer.wire.slices.log import KEY_EVERY, SliceLog, find_key
from totalorder.subscriber.fetch.stamps_scanner import Others, StampsScanner, forward_to
from totalorder.subscriber.live_position import AnyPosition, LivePosition, confirmed_of, witness_of
from totalorder.subscriber.position import Position
from totalorder.subscriber.reading.search import StampsProbe
from totalorder.subscriber.witness import Witness

_RECENT = 4
"""This many final records are tried before a search, because most positions are recent."""
_AROUND = 128
"""Stale duplicates can mislead a search, so a refusal needs this many records on each side of its result."""
_ATTEMPTS = 10
"""Retention can delete the records that a search is about to read, several times in a row."""
_LAST_TIME_S = 2**37


class HistoryCheck:
    """Compares positions with a domain's stamps. The transport must not be reading stamps or slices.

    For `others`, see StampsScanner.
    """

    def __init__(self, transport: Transport, domain: str, others: Others) -> None:
        self._transport = transport
        self._domain = domain
        self._others = others
        self._names = DomainTopics(domain=domain)
        self._found: set[Witness] = set()

    def require(self, position: AnyPosition, holder: str, witness: Witness | None = None) -> None:
        """Raise HistoryLost if the stamps lack `witness`, which by default is the position's own.

        `holder` says where the position comes from, for the message.
        """
        witness = witness or witness_of(position)
        if witness is not None:
            lost_ms = witness.time_ms if self.is_lost(witness) else None
        else:
            lost_ms = self._lost_slice(position)
        if lost_ms is None:
            return

        confirmed = confirmed_of(position)
        shared = self.last_shared(witness.g if witness else confirmed.g, lost_ms)
        start: AnyPosition | Literal["earliest"] = "earliest"
        if shared is not None:
            start = Position(confirmed.domain, confirmed.log, min(confirmed.g, shared.g))
        time = datetime.fromtimestamp(min(lost_ms // 1000, _LAST_TIME_S), UTC).isoformat()
        after = "" if shared is None else f" after g {shared.g}"
        raise history_lost(f"{holder} {position}, but the order{after} is not what it was at {time}", start)

    def is_lost(self, witness: Witness) -> bool:
        """Return whether the stamps have another batch in the place of the witness, or end before it."""
        if witness in self._found:
            return False
        for _ in range(_ATTEMPTS - 1):
            with suppress(EventsLost):  # retention has deleted a record during the search
                return self._is_lost(witness)
        return self._is_lost(witness)

    def _is_lost(self, witness: Witness) -> bool:
        log = self._scanner()
        is_replaced = False
        is_ahead = True
        for number, end in log.ends.items():
            probes: list[StampsProbe] = []
            for probe in _candidates(log, number, witness.g):
                if (probe.g, probe.time_ms) == witness:
                    self._found.add(witness)
                    return False
                probes.append(probe)

            is_replaced |= _batch_with(witness.g, probes) is not None
            if end:  # otherwise the partition comes from a split, or nothing is stamped
                is_ahead &= bool(probes) and all(probe.g < witness.g for probe in probes)
        return is_replaced or (is_ahead and _ends_before(log, witness.g))

    def last_shared(self, lost_g: int, lost_ms: int) -> Witness | None:
        """Return the last batch of both histories, or None if it has expired. Later ones follow `lost_ms` in time."""

        def is_shared(probe: StampsProbe) -> bool:
            return probe.g < lost_g and probe.time_ms <= lost_ms

        log = self._scanner()
        probes = (probe for number in log.ends for probe in _near(log, number, is_shared))
        shared = (Witness(probe.g, probe.time_ms) for probe in probes if is_shared(probe))
        return max(shared, default=None if any(log.begins.values()) else Witness(0, 0))

    def _scanner(self) -> StampsScanner:
        partitions = self._transport.partitions(self._names.stamps)
        return StampsScanner(self._transport, self._domain, partitions, self._others)

    # --- live positions without a witness -----------------------------------------------------------------------------

    def _lost_slice(self, position: AnyPosition) -> int | None:
        """Return the time of a live position's slice if that is from a lost history."""
        if not isinstance(position, LivePosition) or position.kind in "bf":  # their times are only lower bounds
            return None
        time_ms = position.key[0] - (position.kind == "p")
        return time_ms if self.is_slice_lost(position.confirmed.g, time_ms, time_ms) else None

    def is_slice_lost(self, g: int, time_ms: int, through_ms: int) -> bool:
        """Return whether the history is lost in which a reader had a slice, and had `g` before any after `through_ms`.

        A slice log that was truncated on its own lacks the slice too. But then `g` was stamped before the log resumed,
        and after a restore it was stamped later.
        """
        resumed_ms = self._first_slice_from(time_ms) if g > 0 else None
        if resumed_ms is None or resumed_ms <= max(time_ms, through_ms):
            return False

        log = self._scanner()
        probes = list(_candidates(log, 0, g))
        if (batch := _batch_with(g, probes)) is not None:
            return batch.time_ms >= resumed_ms
        return bool(probes) and all(probe.g < g for probe in probes) and _ends_before(log, g)

    def _first_slice_from(self, time_ms: int) -> int | None:
        """Return the time of the first slice at or after a time, or None unless the slice log covers that time."""
        at = Partition(self._names.slices, 0)
        polled = forward_to(self._others, at.topic)
        read = RangeCache(lambda begin, end: read_onward(self._transport, at, begin, end, polled))
        with suppress(EventsLost, SettingsError):  # a client that is not live needs no permission to read slices
            if not self._transport.partitions(at.topic):
                return None
            first = self._transport.beginning_offsets([at])[at]
            end = self._transport.end_offsets([at])[at]
            log = SliceLog()
            key = find_key(read, first, end, lambda key: key.time_ms < time_ms)
            for begin in range(end if key is None else key.at, end, KEY_EVERY):
                for offset, value in read(begin, min(end, begin + KEY_EVERY)):
                    if (piece := log.add(offset, value)) is not None and piece.time_ms >= time_ms:
                        return piece.time_ms
        return None


def history_lost(what: str, start: AnyPosition | Literal["earliest"], note: str = "") -> HistoryLost:
    """Return the error for a position from a lost history. `note` is added to the remedy."""
    argument = '"earliest"' if start == "earliest" else f'parse_position("{start}")'
    return HistoryLost(
        f"Position is from a lost history: {what}. Kafka was restored from a backup, or has lost its newest stamps",
        remedy=f"Start once with start={argument} (--start {start}), which misses no event that Kafka has. First undo "
        f"the effects of the events after that point, or accept them{note and '. '}{note}",
        start=start,
    )


def without_positions(lost: HistoryLost) -> HistoryLost:
    """Return the error for a domain with `min_subscriptions = 2`, whose subscribers cannot start in the past."""
    return HistoryLost(lost.what, remedy='Start once with start="now" (--start now), which discards pending events')


def _ends_before(log: StampsScanner, g: int) -> bool:
    """Return whether no partition reaches `g`. A search can miss that because of an unfinished replay's duplicates."""
    newest = log.newest()
    return newest is None or newest.g < g


def _candidates(log: StampsScanner, number: int, g: int) -> Iterator[StampsProbe]:
    """Yield records of a partition that may belong to the batch with `g`. Those that are cheap to find come first."""
    end = log.ends[number]
    yield from log.probes(number, end - _RECENT, end)
    yield from _near(log, number, lambda probe: probe.g < g)


def _near(log: StampsScanner, number: int, before: Callable[[StampsProbe], bool]) -> Iterator[StampsProbe]:
    """Yield the records around the point of a partition at which `before` becomes false."""
    end = log.ends[number]
    while True:
        search = log.search_in(number, end, before)
        if search.first is not None:
            yield search.first
        offset = search.begin if search.last is None else search.last.offset
        probes = log.probes(number, offset - _AROUND, offset + _AROUND)
        yield from probes

        end = offset - _AROUND
        if end <= search.begin or not probes or before(probes[0]):  # otherwise the search found a stale duplicate
            return


def _batch_with(g: int, probes: list[StampsProbe]) -> StampsProbe | None:
    """Return a record of the batch that includes `g`, if the records show which batch that is."""
    before = {0, *(probe.batch for probe in probes if probe.g < g)}
    return next((probe for probe in probes if probe.g == g or (probe.g > g and probe.batch - 1 in before)), None)
