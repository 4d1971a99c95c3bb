"""Computes the figures of a run and decides whether the guarantees held."""

from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, replace
from typing import Any

import numpy as np
import numpy.typing as npt

from totalorder.demo.audit import Stamps
from totalorder.demo.compare import Account, Agreement, Ints, account, all_agreements, total
from totalorder.demo.proof import Proof

Rows = npt.NDArray[np.void]
Grants = Sequence[tuple[int, frozenset[str]]]
"""One subscriber's grants as (position in the order, topics), sorted by position."""


@dataclass(frozen=True, kw_only=True)
class Side:
    """The results for one kind of subscriber: totalorder by stamps, totalorder live, or plain Kafka consumers."""

    deliveries: int
    missing: int
    repeated: int
    again: int
    foreign: int
    agreement: Agreement
    disagreeing_pairs: int
    """Pairs of subscribers with at least one disagreement."""
    delay_p50_ms: float
    delay_p99_ms: float
    longest_pause_ms: int
    """The longest time after the job was killed in which a subscriber had a pending event and delivered nothing."""


@dataclass(frozen=True, kw_only=True)
class Figures:
    """Everything that the demo reports."""

    events: int
    airports: int
    boards: int
    stamps: int
    unstamped: int
    batches: int
    stamps_bytes: int
    stamps_bytes_per_event: float
    entries_per_event: float
    ours: Side
    live: Side
    """Its pairs are those of a live subscriber with any other of totalorder's."""
    plain: Side
    boards_detail: Mapping[str, Mapping[str, int]]
    disagreements_by_pair: Mapping[str, tuple[int, int]]
    """Pair of subscribers → disagreements of (ours, plain)."""
    proof: Proof
    seconds: Mapping[str, float]

    @property
    def ok(self) -> bool:
        """Whether every guarantee held, according to both the subscribers' journals and the lineage tables."""
        sides = (self.ours, self.live)
        broken = any(each.missing or each.repeated or each.foreign or each.agreement.disagreements for each in sides)
        return not (broken or self.unstamped or self.unproven or self.proof.violated)

    @property
    def unproven(self) -> int:
        """Published events that the tables lack."""
        return self.events - self.proof.events

    def as_json(self) -> dict[str, Any]:
        """Returns the output of `--json`."""
        return {"ok": self.ok, **asdict(self)}


def expected_events(grants: Grants, published: Rows, g: Ints, airports: Sequence[str]) -> Ints:
    """Returns the events that a subscriber must deliver. `g[i]` is the position of `published[i]` in the order.

    A grant's topics apply from its position up to the position of the next grant.
    """
    wanted = np.array([[airport in topics for airport in airports] for _, topics in grants], dtype=np.bool_)
    in_force = np.searchsorted([position for position, _ in grants], g) - 1
    if not len(grants):
        return np.zeros(0, dtype=np.int64)
    events: Ints = published["event"][(in_force >= 0) & wanted[in_force, published["topic"]]]
    return np.sort(events)


def side(
    rows: Mapping[str, Rows],
    expected: Mapping[str, Ints],
    measured: Rows,
    job_killed_ms: int,
    others: Mapping[str, Rows] | None = None,
) -> tuple[Side, dict[str, Account], dict[tuple[str, str], Agreement]]:
    """Computes the figures of one side from its subscribers' journals. They are also compared with `others`.

    `measured` has the published events whose times count.
    """
    accounts = {id_: account(expected[id_], each["event"], each["again"] != 0) for id_, each in rows.items()}
    compared = all_agreements({id_: each["event"] for id_, each in {**rows, **(others or {})}.items()})
    agreements = {pair: found for pair, found in compared.items() if rows.keys() & set(pair)}
    times = [_times(each, measured) for each in rows.values()]
    p50, p99 = _delays(times, job_killed_ms)
    found = Side(
        deliveries=sum(each.delivered for each in accounts.values()),
        missing=sum(each.missing for each in accounts.values()),
        repeated=sum(each.repeated for each in accounts.values()),
        again=sum(each.again for each in accounts.values()),
        foreign=sum(each.foreign for each in accounts.values()),
        agreement=total(list(agreements.values())),
        disagreeing_pairs=sum(each.disagreements > 0 for each in agreements.values()),
        delay_p50_ms=p50,
        delay_p99_ms=p99,
        longest_pause_ms=max(_longest_pause_ms(*each, job_killed_ms) for each in times),
    )
    return found, accounts, agreements


def figures(
    *,
    ours: Mapping[str, Rows],
    live: Mapping[str, Rows],
    plain: Mapping[str, Rows],
    expected: Mapping[str, Ints],
    published: Rows,
    warm_ms: int,
    job_killed_ms: int,
    stamps: Stamps,
    proof: Proof,
) -> Figures:
    """Computes all figures except the durations, which `timed` adds.

    Latencies count only the events that were published from the time `warm_ms` on, and delivered before the job was
    killed.
    """
    measured = published[published["at_ms"] >= warm_ms]
    our_side, accounts, our_pairs = side(ours, expected, measured, job_killed_ms)
    live_side, live_accounts, live_pairs = side(live, expected, measured, job_killed_ms, ours)
    plain_side, _, plain_pairs = side(plain, expected, measured, job_killed_ms)
    accounts, our_pairs = accounts | live_accounts, our_pairs | live_pairs
    count = len(published)
    return Figures(
        events=count,
        airports=len(np.unique(published["topic"])),
        boards=len(ours),
        stamps=len(stamps.event),
        unstamped=int((stamps.g_of(published["event"]) == 0).sum()),
        batches=stamps.batches,
        stamps_bytes=stamps.bytes,
        stamps_bytes_per_event=round(stamps.bytes / max(count, 1), 2),
        entries_per_event=round(stamps.entries / max(count, 1), 2),
        ours=our_side,
        live=live_side,
        plain=plain_side,
        boards_detail={id_: asdict(each) for id_, each in accounts.items()},
        disagreements_by_pair={
            f"{a}+{b}": (our_pairs[a, b].disagreements, plain_pairs[a, b].disagreements) for a, b in plain_pairs
        },
        proof=proof,
        seconds={},
    )


def timed(found: Figures, seconds: Mapping[str, float]) -> Figures:
    """Returns the figures with the duration of each phase added."""
    return replace(found, seconds={name: round(taken, 1) for name, taken in seconds.items()})


def _times(rows: Rows, published: Rows) -> tuple[Ints, Ints]:
    """Returns when each delivery of one of the `published` events was sent and was made, in delivery order."""
    published = published[np.argsort(published["event"])]
    rows = rows[np.isin(rows["event"], published["event"])]
    return published["at_ms"][np.searchsorted(published["event"], rows["event"])], rows["at_ms"]


def _delays(times: Sequence[tuple[Ints, Ints]], until_ms: int) -> tuple[float, float]:
    """Median and 99th percentile of the time from publishing to delivery, in ms.

    Only deliveries before `until_ms` count, unless the run is so short that there are none.
    """
    sent_ms, delivered_ms = np.concatenate(times, axis=1)
    delays, is_early = delivered_ms - sent_ms, delivered_ms < until_ms
    if not len(delays):
        return 0.0, 0.0
    p50, p99 = np.percentile(delays[is_early] if is_early.any() else delays, [50, 99])
    return float(p50), float(p99)


def _longest_pause_ms(sent_ms: Ints, delivered_ms: Ints, from_ms: int) -> int:
    """A time without events, such as a night, is no pause."""
    previous_ms = np.append(from_ms, delivered_ms)[:-1]
    waits_from_ms = np.maximum(sent_ms, previous_ms).clip(min=from_ms)
    return int((delivered_ms - waits_from_ms).max(initial=0))
