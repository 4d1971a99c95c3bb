"""Compares what the clients received with the order in Kafka, and presents the result."""

import json
from collections import Counter
from collections.abc import Sequence
from dataclasses import asdict, dataclass
from typing import Any

from rich import box
from rich.console import Group, RenderableType
from rich.table import Table
from rich.text import Text

from totalorder.demo.relay.clients import Interest, Record


@dataclass(frozen=True, kw_only=True)
class ClientResult:
    """One client's events, compared with the domain's order restricted to its topics and filter."""

    name: str
    where: str | None
    relays: list[int]
    """The numbers of the relays that it read from."""
    expected: int
    received: int
    missing: int
    extra: int
    """Events that were repeated, altered or not requested."""
    identical: bool


@dataclass(frozen=True, kw_only=True)
class Verdict:
    """The result of a run."""

    published: int
    ordered: int
    """How many of the published events the order in Kafka has."""
    killed: int
    clients: list[ClientResult]

    @property
    def moved(self) -> int:
        """How many clients continued at another relay after theirs was killed."""
        return sum(self.killed in client.relays[:-1] for client in self.clients)

    @property
    def ok(self) -> bool:
        """Whether every client received exactly its events, although the kill hit at least one."""
        return self.ordered == self.published and self.moved > 0 and all(each.identical for each in self.clients)

    def as_json(self) -> dict[str, Any]:
        """Return the object that `--json` prints."""
        return {"ok": self.ok, "moved": self.moved, **asdict(self)}


def compare(interest: Interest, received: Sequence[Record], order: Sequence[Record], relays: list[int]) -> ClientResult:
    """Compare one client's events with the whole order."""
    expected = [each for each in order if each.topic in interest.topics and interest.accepts(json.loads(each.value))]
    return ClientResult(
        name=interest.name,
        where=interest.where,
        relays=relays,
        expected=len(expected),
        received=len(received),
        missing=(Counter(expected) - Counter(received)).total(),
        extra=(Counter(received) - Counter(expected)).total(),
        identical=list(received) == expected,
    )


def render(verdict: Verdict) -> RenderableType:
    """Return the final screen."""
    table = Table("client", "relays", box=box.SIMPLE_HEAD, pad_edge=False)
    for column in ("expected", "received", "missing", "extra", "same order"):
        table.add_column(column, justify="right")
    for each in verdict.clients:
        counts = (f"{count:,}" for count in (each.expected, each.received, each.missing, each.extra))
        table.add_row(each.name, " → ".join(map(str, each.relays)), *counts, "yes" if each.identical else "NO")
    if verdict.ok:
        summary = (
            f"Passed: relay {verdict.killed} was killed, and {verdict.moved} of {len(verdict.clients)} clients resumed "
            "at another relay. Every client received exactly its events, in the order that a Reader gets from Kafka."
        )
    elif verdict.ordered != verdict.published:
        summary = f"Failed: the order in Kafka has {verdict.ordered:,} of {verdict.published:,} published events."
    elif all(each.identical for each in verdict.clients):
        summary = f"Failed: no client moved from relay {verdict.killed} to another, so the kill tested nothing."
    else:
        summary = "Failed: a client's events differ from the order that a Reader gets from Kafka."
    return Group(table, Text(summary, style="bold green" if verdict.ok else "bold red"))
