"""Judges the history of an edge group on its four guarantees. It imports nothing from the product.

A place is a tuple (time, source, sequence). A moment is any number that grows with real time.
"""

from collections import Counter, defaultdict
from dataclasses import dataclass, field
from typing import NamedTuple


class Violation(AssertionError):
    pass


class Published(NamedTuple):
    """`publish` was called at `moment` and returned `place`."""

    place: tuple
    topic: str
    value: bytes
    moment: float


class Delivered(NamedTuple):
    place: tuple
    topic: str
    value: bytes
    late: bool
    redelivered: bool = False


class Gap(NamedTuple):
    """A report of missed events. `avoidable` means that a reachable journal had them."""

    source: int
    first: int
    last: int
    redelivered: bool = False
    avoidable: bool = False


class Restart(NamedTuple):
    """The member stopped. The first `acknowledged` distinct deliveries of its history were durably acknowledged."""

    crashed: bool
    acknowledged: int = 0


@dataclass
class History:
    """What the application of one journal did and saw, in order.

    `joined` is the moment by which it had joined, or None if it must get every event. `lasting` is false if it was not
    there at the end.
    """

    name: str
    joined: float | None = None
    lasting: bool = True
    records: list = field(default_factory=list)


def require(condition, guarantee, who, detail):
    if not condition:
        raise Violation(f"{guarantee}: {who}: {detail}")


def check(histories, kafka=None):
    """Raises Violation, or returns counts. `kafka` is the history of the uplink topic, if there is one."""
    published, lasting = {}, set()
    for history in histories:
        for record in history.records:
            if isinstance(record, Published):
                require(record.place not in published, "nothing twice", history.name, f"place reused: {record.place}")
                published[record.place] = record
            if history.lasting and isinstance(record, Published | Delivered):
                lasting.add(record.place)
    by_source = defaultdict(list)
    for place in sorted(published, key=lambda place: place[2]):
        by_source[place[1]].append(place)

    counts = Counter(published=len(published))
    for history in [*histories, *([kafka] if kafka else [])]:
        _check_causality(history)
        firsts = _first_deliveries(history, published, counts)
        _check_order(history, firsts, published)
        _check_sources(history, firsts, by_source, published, lasting)
        prefix = "kafka " * (history is kafka)
        for record in firsts:
            counts[prefix + ("missed" if isinstance(record, Gap) else "late" if record.late else "in order")] += 1
    return counts


def _check_causality(history):
    greatest = ()
    for record in history.records:
        if isinstance(record, Published):
            require(record.place > greatest, "source order", history.name, f"{record.place} precedes its cause")
        if isinstance(record, Published | Delivered):
            greatest = max(greatest, record.place)


def _first_deliveries(history, published, counts):
    """Checks repetitions, and returns the deliveries without them."""
    who, firsts, index = history.name, [], {}
    acknowledged, expected, crashed = 0, 0, False
    for record in history.records:
        if isinstance(record, Restart):
            acknowledged, expected, crashed = max(acknowledged, record.acknowledged), None, crashed or record.crashed
        if not isinstance(record, Delivered | Gap):
            continue
        key = record[:3] if isinstance(record, Gap) else (record.place,)
        if isinstance(record, Delivered):
            sent = published.get(record.place)
            require(sent is not None and sent[1:3] == record[1:3], "integrity", who, f"not published: {record.place}")
        position = index.setdefault(key, len(firsts))
        if position == len(firsts):
            require(crashed or not record.redelivered, "nothing twice", who, f"flagged without a crash: {key}")
            firsts.append(record)
        else:
            counts["redelivered"] += 1
            require(record.redelivered, "nothing twice", who, f"repeated without a flag: {key}")
            require(position >= acknowledged, "nothing twice", who, f"repeated after its acknowledgement: {key}")
            require(
                isinstance(record, Gap) or record.late == firsts[position].late, "one order", who, f"retagged: {key}"
            )
        require(expected in (None, position), "nothing twice", who, f"repeated out of turn: {key}")
        expected = position + 1
    return firsts


def _check_order(history, firsts, published):
    last = ()
    before_join = max((p for p, sent in published.items() if _precedes_join(sent, history)), default=())
    for record in firsts:
        if isinstance(record, Gap):
            continue
        if record.late:
            require(record.place < max(last, before_join), "one order", history.name, f"not late: {record.place}")
        else:
            require(record.place > last, "one order", history.name, f"{record.place} follows {last}")
            last = record.place


def _precedes_join(sent, history):
    return history.joined is not None and sent.moment <= history.joined


def _check_sources(history, firsts, by_source, published, lasting):
    who, got = history.name, defaultdict(list)
    for record in firsts:
        if isinstance(record, Gap):
            require(not record.avoidable, "nothing missing", who, f"gave up too early: {record}")
            places = [place for place in by_source[record.source] if record.first <= place[2] <= record.last]
            require(places, "nothing missing", who, f"reported events that do not exist: {record}")
            got[record.source] += places
        else:
            got[record.place[1]].append(record.place)
    for source, places in by_source.items():
        mine = got[source]
        require(mine == sorted(set(mine)), "source order", who, f"source {source:x} came as {[p[2] for p in mine]}")
        start = places.index(mine[0]) if mine else len(places)
        require(mine == places[start : start + len(mine)], "nothing missing", who, f"hole in source {source:x}")
        for number, place in enumerate(places):
            due = not _precedes_join(published[place], history)
            if number < start and mine:
                require(not due, "nothing missing", who, f"skipped {place}")
            elif history.lasting and place in lasting and (due or mine):
                require(start <= number < start + len(mine), "nothing missing", who, f"never got {place}")
