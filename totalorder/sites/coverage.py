"""Decides what the audits across sites could not check, and thus which of them may not be said to hold. It is pure."""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Literal, NamedTuple

from totalorder.common.text import time_text
from totalorder.sinks.audit.verdicts import Verdict
from totalorder.sites.core.membership import NEVER, Absence

LINEAGE_LAG_MS = 60_000
"""How far the tables of a reachable site may end before the last delivery without being listed."""
SLICE_TIMES, MERGED_ORDER, COMMON_ORDER, GAPS = ALL = (
    "sites-slice-times",
    "sites-merged-order",
    "sites-common-order",
    "sites-gaps",
)
_OF_DELIVERIES = MERGED_ORDER, COMMON_ORDER, GAPS

Shortfall = Literal["unplaced", "receipts", "unreported"]
_SHORTFALLS: dict[Shortfall, tuple[str, tuple[str, ...]]] = {
    "unplaced": ("{who} reported {count} that the tables lack, from {since} on", _OF_DELIVERIES),
    "receipts": (
        "{who} has no receipts for {count} that it received or filtered out, the first before {since}",
        _OF_DELIVERIES,
    ),
    "unreported": ("{who} reported later events, but not {count} of its topics, from {since} on", (GAPS,)),
}


class Unchecked(NamedTuple):
    """Something that the tables do not show, and the audits that would have needed it."""

    what: str
    audits: tuple[str, ...]


class Missing(NamedTuple):
    """The number of a subscriber's events for which evidence of some kind is missing, and the time of the first."""

    kind: Shortfall
    subscriber: str
    events: int
    since_ms: int


class TablesEnd(NamedTuple):
    """The slice time of a site's last event in its tables, and the sum of the stamps offsets that they have reached."""

    slice_ms: int | None
    stamps_offsets: int


@dataclass(frozen=True, kw_only=True)
class KafkaFacts:
    """What the reachable sites showed before the tables were read.

    Attributes:
        absences: The seals of every member, or None if no site was reachable.
        stamps_offsets: The sum of the end offsets of each reachable site's stamps topic.
        ids: The ids that may have received events, as `<id>@<federation>`.
    """

    absences: Mapping[str, Sequence[Absence]] | None
    stamps_offsets: Mapping[str, int] = field(default_factory=dict)
    ids: frozenset[str] = frozenset()


@dataclass(frozen=True, kw_only=True)
class TableFacts:
    """What the tables of all sites hold.

    Attributes:
        ends: The end of each site's tables.
        unreadable: The reason for each site of the file whose tables could not be opened.
        delivered_ms: The latest slice time of an event that a subscriber of the federation reported, or 0.
        ids: The ids that have receipts, as `<id>@<federation>`.
    """

    ends: Mapping[str, TablesEnd]
    unreadable: Mapping[str, str] = field(default_factory=dict)
    delivered_ms: int = 0
    ids: frozenset[str] = frozenset()
    missing: Sequence[Missing] = ()


def unchecked(kafka: KafkaFacts, tables: TableFacts) -> tuple[Unchecked, ...]:
    """Return everything that the audits could not check, with the sites before the subscribers."""
    return (*_of_sites(kafka, tables), *_of_subscribers(kafka, tables))


def _of_sites(kafka: KafkaFacts, tables: TableFacts) -> Iterator[Unchecked]:
    if kafka.absences is None:
        yield Unchecked("the seals are unknown, because no site is reachable", (MERGED_ORDER, GAPS))
    for site, reason in tables.unreadable.items():
        yield Unchecked(f"site {site} has no tables: {reason}", ALL)
    for site in sorted((kafka.absences or {}).keys() - tables.ends.keys() - tables.unreadable.keys()):
        yield Unchecked(f"site {site} is a member, but the federation file lacks it", ALL)

    for site, end in tables.ends.items():
        if (later := _after_the_end(site, end, kafka, tables.delivered_ms)) is not None:
            extent = "have no events" if end.slice_ms is None else f"end at {time_text(end.slice_ms)}"
            yield Unchecked(f"the tables of site {site} {extent}, and it may have more before {later}", ALL)


def _after_the_end(site: str, end: TablesEnd, kafka: KafkaFacts, delivered_ms: int) -> str | None:
    """Describe the time up to which the site's events are needed, if its tables may lack some of them."""
    is_reachable = site in kafka.stamps_offsets
    if is_reachable and end.stamps_offsets >= kafka.stamps_offsets[site]:
        return None  # It was idle since then.

    end_ms, absences = end.slice_ms or 0, (kafka.absences or {}).get(site, ())
    if absences and absences[-1].rejoined_ms == NEVER:
        sealed_ms = absences[-1].sealed_ms
        return f"its seal at {time_text(sealed_ms)}" if end_ms < sealed_ms else None
    if end_ms + LINEAGE_LAG_MS * is_reachable < delivered_ms:
        return f"the last delivered event at {time_text(delivered_ms)}"
    return None


def _of_subscribers(kafka: KafkaFacts, tables: TableFacts) -> Iterator[Unchecked]:
    for name in sorted(kafka.ids - tables.ids):
        yield Unchecked(f"{name} has a saved position, but no receipts", _OF_DELIVERIES)
    for kind, who, events, since_ms in sorted(tables.missing, key=lambda each: (each.subscriber, each.kind)):
        text, audits = _SHORTFALLS[kind]
        count = f"{events:,} event{'s' * (events > 1)}"
        yield Unchecked(text.format(who=who, count=count, since=time_text(since_ms)), audits)


def verdict_of(audit: str, *, has_rows: bool, examined: int, omissions: Sequence[Unchecked]) -> Verdict:
    """Return an audit's verdict. It holds only if it has seen all that it makes a claim about."""
    if has_rows:
        return "violated"
    if any(audit in each.audits for each in omissions):
        return "incomplete"
    return "holds" if examined else "empty"
