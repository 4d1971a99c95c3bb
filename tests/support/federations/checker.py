"""Checks what the subscribers of a federation delivered. It shares no code with the product."""

import json
import math
from dataclasses import dataclass, field
from itertools import combinations, pairwise
from typing import NamedTuple


class Got(NamedTuple):
    """One delivery. `event` is a pair of a site and a name that is unique there."""

    generation: int
    event: tuple
    is_late: bool = False
    is_flagged: bool = False
    moment: int = 0


@dataclass
class Request:
    """A call that asks for a set of (site, topic), with the moments at which it was made and returned or failed."""

    topics: frozenset
    called: int
    ended: float = math.inf
    has_returned: bool = False


@dataclass
class History:
    """Everything that the processes of one id did."""

    got: list = field(default_factory=list)
    requests: list = field(default_factory=list)
    """Each Request, in the order of the calls."""
    gaps: list = field(default_factory=list)
    """Each loss notice for a sealed site: the site, and the first and last slice time."""
    saved: list = field(default_factory=list)
    """Each saved acknowledgement: the generation, the event and the moment."""
    starts: dict = field(default_factory=dict)
    """The moment at which each generation was started."""


def first_deliveries(got):
    """The events in the order of their first deliveries, without those that were tagged out_of_order then."""
    firsts = {}
    for one in sorted(got, key=lambda one: one.generation):
        firsts.setdefault(one.event, one)
    return [event for event, one in firsts.items() if not one.is_late]


def disagreements(orders):
    """The pairs of names whose sequences have their common events in different orders."""
    found = []
    for (one, first), (other, second) in combinations(orders.items(), 2):
        common = set(first) & set(second)
        if [event for event in first if event in common] != [event for event in second if event in common]:
            found.append((one, other))
    return found


def unflagged_repeats(got):
    seen, found = {}, []
    for one in sorted(got, key=lambda one: one.generation):
        if one.event in seen and (not one.is_flagged or seen[one.event] == one.generation):
            found.append(one)
        seen[one.event] = one.generation
    return found


class Fact(NamedTuple):
    topic: str
    published: int
    sampled: int
    slice_ms: int
    is_postponed: bool
    key: tuple


def facts_of(sites, absences):
    """Each event's true place. `sites` are in order of rank, and `absences` has pairs of seal and rejoin times."""
    facts = {}
    for rank, site in enumerate(sites):
        for g, ((topic, published), (slice_ms, sampled)) in enumerate(zip(site.events, site.sliced, strict=True), 1):
            time_ms = max([slice_ms, *(back for gone, back in absences.get(site.name, ()) if slice_ms > gone)])
            facts[site.name, g] = Fact(topic, published, sampled, slice_ms, time_ms > slice_ms, (time_ms, rank, g))
    return facts


def without_latecomers(history, facts):
    """Leave out the events that a successor may add, tagged redelivered, when it repeats unacknowledged deliveries.

    Those are events for which its predecessor got a loss notice, and postponed events of a topic that was dropped.
    """
    firsts = {one.event: one for one in sorted(history.got, key=lambda one: one.generation, reverse=True)}

    def is_latecomer(event):
        fact = facts[event]
        was_lost = any(site == event[0] and first <= fact.slice_ms <= last for site, first, last in history.gaps)
        was_dropped = any((event[0], fact.topic) not in request.topics for request in history.requests)
        return firsts[event].is_flagged and (was_lost or (fact.is_postponed and was_dropped))

    return [one for one in history.got if not is_latecomer(one.event)]


def check_order(name, history, facts):
    for first, second in pairwise(first_deliveries(without_latecomers(history, facts))):
        assert facts[first].key < facts[second].key, f"{name} got {first} before {second}"
    for generation in history.starts:
        own = [facts[one.event].key for one in history.got if one.generation == generation and not one.is_late]
        assert own == sorted(own), f"process {generation} of {name} went backwards"


def check_complete(name, history, facts):
    """An event is due if a request for its topic had returned, and no other was made until the event was sampled."""
    delivered = {one.event for one in history.got}
    for event, fact in facts.items():
        holds = [one for one in history.requests if (event[0], fact.topic) in one.topics]
        drops = [one for one in history.requests if (event[0], fact.topic) not in one.topics]
        until = math.inf if fact.is_postponed else fact.sampled
        is_due = any(
            hold.has_returned and hold.ended < fact.published
            for hold in holds
            if not any(drop.ended > hold.called and drop.called < until for drop in drops)
        )
        is_reported = any(site == event[0] and first <= fact.slice_ms <= last for site, first, last in history.gaps)
        assert event in delivered or is_reported or not is_due, f"{name} never got {event}"


def check_subscribed(name, history, facts):
    for one in history.got:
        fact = facts[one.event]
        calls = [request.called for request in history.requests if (one.event[0], fact.topic) in request.topics]
        assert calls, f"{name} got {one.event} without subscribing"
        assert fact.sampled > calls[0] or fact.is_postponed, f"{name} got {one.event} from before its subscription"


def check_saved(name, history):
    """A save counts unless a successor had started. Of two overlapping starts, the earlier one may be the successor."""
    for generation, event, moment in history.saved:
        is_in_takeover = any(process > generation and start < moment for process, start in history.starts.items())
        again = [one for one in history.got if one.event == event and one.generation > generation]
        assert is_in_takeover or not again, f"{name} got {event} after saving it"


def check_replica(name, got, facts, *, is_complete):
    """A replica of all topics has every event that is in the order, or the first ones, and repeats none unflagged."""
    order = sorted((event for event, fact in facts.items() if fact.key[0] < math.inf), key=lambda e: facts[e].key)
    found = first_deliveries(got)
    assert not unflagged_repeats(got), f"{name} repeats an event without a flag"
    assert found == order[: len(found)], f"{name} differs from the order"
    assert len(found) == len(order) or not is_complete, f"{name} lacks {len(order) - len(found)} events"


def absences_of(sites):
    """The pairs of seal and rejoin times of each site, from the raw records at all of them."""
    records = [json.loads(value) for site in sites for value in site.members]
    times = {(r["kind"], r["site"], r["number"]): r["time_ms"] for r in records if r["kind"] != "member"}
    found = {}
    for (kind, site, number), time_ms in sorted(times.items()):
        if kind == "seal":
            found.setdefault(site, []).append((time_ms, times.get(("rejoin", site, number), math.inf)))
    return found
