"""Judges a run of sim/outages.py by the reference model's order. It uses no position that the product has saved."""

import sqlite3
from contextlib import closing

from sim.audits import DuckAuditor, ask_all
from sim.lineage import lineage_of
from sim.outages import ID, OutageSimulation
from sim.receipts import receipts_of
from sim.truth import Truth

from totalorder.sinks.decode import SCHEMAS


def check(sim: OutageSimulation) -> None:
    """Raise AssertionError if a guarantee was broken."""
    truth = Truth(sim.sequencer.batches, sim.domain, sim.names.control)
    g_of = {item.value: item.g for item in truth.items if item.topic in sim.topics}
    order = list(g_of)
    assert sorted(order) == sorted(sim.published)

    _check_processes(sim, g_of, [link for link in truth.chain(ID) if link.topics])
    for after, values in sim.readings:
        assert values == order[order.index(after) + 1 :][: len(values)], f"a Reader differs after {after}"
    if sim.database is not None:
        with closing(sqlite3.connect(sim.database)) as connection:
            effects = [value for (value,) in connection.execute("SELECT value FROM effects ORDER BY rowid")]
        assert effects == order, "the effects are not those of a sequential replay"

    receipts, seen = receipts_of(sim.kafka, ID, has_earlier=sim.has_earlier), set()
    for receipt in sorted(receipts, key=lambda one: (one.generation, one.sequence)):
        assert receipt.redelivered or receipt.g not in seen, f"{receipt} repeats without a tag"
        seen.add(receipt.g)
    assert seen == set(g_of.values()), "receipts are missing"
    if sim.has_earlier:
        lineage_of(sim)  # It fails if the lineage job takes an earlier release's copy of a receipt for a conflict.


def _check_processes(sim, g_of, grants) -> None:
    order, delivered, acknowledged = list(g_of), set(), set()
    started = {process.nonce: process for process in sim.processes if process.subscriber is not None}
    assert started.keys() <= {grant.nonce for grant in grants}, "a process has started and was never granted"

    for grant, successor in zip(grants, [*grants[1:], None], strict=True):
        if (process := started.get(grant.nonce)) is None or not process.events:
            continue
        values = [event.value for event in process.events]
        first = order.index(values[0])
        assert values == order[first:][: len(values)], f"{process.nonce} has another order"
        assert acknowledged >= set(order[:first]), f"{process.nonce} skips an unacknowledged event"
        assert successor is None or g_of[values[-1]] < successor.g, f"{process.nonce} is not fenced"
        repeats = [event for event in process.events if event.value in delivered and event.tag is None]
        assert not repeats, f"{process.nonce} repeats without a tag: {repeats[0]}"
        delivered.update(values)
        acknowledged.update(values[: process.acknowledged])
    assert acknowledged == set(order)


def check_audits(sim: OutageSimulation) -> None:
    """Raise AssertionError if an audit of the run's lineage is violated."""
    tables = lineage_of(sim)
    with DuckAuditor({name: tables.rows(name) for name in SCHEMAS}) as auditor:
        assert [result.audit.name for result in ask_all(auditor) if result.verdict == "violated"] == []
