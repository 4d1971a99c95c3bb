"""The product's core holds the four guarantees in simulation, and the checker notices when it does not."""

import ast
import dataclasses
from collections import Counter
from pathlib import Path

import pytest
from edge_groups import checker, simulation
from edge_groups.checker import Violation
from edge_groups.simulation import World

from totalorder.edge.core import repair
from totalorder.edge.core.member import Member
from totalorder.edge.core.messages import Holdings
from totalorder.edge.core.order import OrderQueue
from totalorder.edge.core.repair import Repair


@pytest.mark.slow
def test_the_guarantees_hold_with_all_kinds_of_faults():
    totals, faults = Counter(), set()
    for seed in range(48):
        world = World(seed)
        try:
            totals += world.run()
        except AssertionError as error:
            error.add_note(f"Repeat with: python tests/support/edge_groups/simulation.py 1 {seed}")
            raise
        faults |= world.faults
    assert faults == set(simulation.FAULTS)
    assert all(totals[kind] for kind in ("late", "missed", "redelivered", "trimmed", "fenced commits", "kafka late"))


def test_a_seed_repeats_its_run():
    first, second = World(3), World(3)
    assert first.run() == second.run()
    assert first.histories == second.histories


@pytest.mark.parametrize(("members", "events"), [(2, 600), (3, 600), (32, 100)])
def test_loss_alone_makes_hardly_any_event_late(members, events):
    counts = World(1, faults=(), members=members, loss=0.1, hold=8, events=events, length=events).run()
    assert counts["in order"] + counts["late"] == members * counts["published"] > 0
    assert counts["late"] <= 1


def test_the_checker_imports_nothing_from_the_product():
    nodes = list(ast.walk(ast.parse(Path(checker.__file__).read_text())))
    assert not any(isinstance(node, ast.Import) for node in nodes)
    assert {node.module for node in nodes if isinstance(node, ast.ImportFrom)} == {
        "collections",
        "dataclasses",
        "typing",
    }


def wrap(patch, owner, name, replacement):
    original = getattr(owner, name)
    patch.setattr(owner, name, lambda *args, **kwargs: replacement(original, *args, **kwargs))


def change_reads(patch, change):
    wrap(patch, Member, "read", lambda read, *args: [change(item) for item in read(*args)])


def late_is_not_flagged(patch):
    wrap(patch, OrderQueue, "release", lambda release, *args: [(key, False) for key, _ in release(*args)])


def everything_is_late(patch):
    wrap(patch, OrderQueue, "release", lambda release, *args: [(key, True) for key, _ in release(*args)])


def only_times_are_compared(patch):
    patch.setattr(OrderQueue, "has_passed", lambda self, key: self.last is not None and key[0] < self.last[0])


def a_restart_forgets_the_last_place(patch):
    wrap(patch, OrderQueue, "__init__", lambda init, self, hold, last: init(self, hold))


def nothing_is_repaired(patch):
    patch.setattr(Repair, "on_digest", lambda *args: None)


def missed_events_are_not_reported(patch):
    wrap(patch, Member, "read", lambda read, *args: [item for item in read(*args) if hasattr(item, "place")])


def the_first_trimmed_journal_is_believed(patch):
    def holdings(original, self, sender, message):
        original(self, sender, Holdings(message.rows, kept=False))
        original(self, sender, Holdings(message.rows, kept=True))

    wrap(patch, Repair, "on_holdings", holdings)
    patch.setattr(repair, "_MAX_SEARCH_ROUNDS", 0)
    patch.setattr(repair, "BARRIER_ROUNDS", 0)


def redelivery_is_not_flagged(patch):
    change_reads(patch, lambda item: dataclasses.replace(item, redelivered=False))


def acknowledgements_are_lost(patch):
    patch.setattr(Member, "ack", lambda *args: None)


def values_are_cut_off(patch):
    change_reads(patch, lambda item: dataclasses.replace(item, value=item.value[:997]))


def the_clock_ignores_other_members(patch):
    def publish(original, self, topic, value, wall_us):
        self.state.clock = self.log.edit(self.source).time
        return original(self, topic, value, wall_us)

    wrap(patch, Member, "publish", publish)


def the_join_point_is_too_far(patch):
    def welcome(original, self, sender, message):
        message.rows = [(source, delivered + 3) for source, delivered in message.rows]
        original(self, sender, message)

    wrap(patch, Member, "_on_welcome", welcome)


def kafka_does_not_fence(patch):
    wrap(patch, simulation.Kafka, "commit", lambda commit, self, epoch, action: commit(self, self.epoch, action))


def journals_do_not_wait_for_kafka(patch):
    wrap(patch, simulation.Member, "_trim", lambda _, self: self.log.trim(self.state.round - 25, False))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("plant", "faults", "finding"),
    [
        (late_is_not_flagged, ["split"], "one order"),
        (everything_is_late, [], "one order"),
        (only_times_are_compared, ["split"], "one order"),
        (a_restart_forgets_the_last_place, ["split", "crash"], "one order"),
        (nothing_is_repaired, ["split"], "nothing missing"),
        (missed_events_are_not_reported, ["split", "trim"], "nothing missing"),
        (the_first_trimmed_journal_is_believed, ["stall", "trim"], "nothing missing: .* gave up too early"),
        (the_join_point_is_too_far, ["join"], "nothing missing"),
        (redelivery_is_not_flagged, ["crash"], "nothing twice: .* without a flag"),
        (acknowledgements_are_lost, ["crash"], "nothing twice: .* after its acknowledgement"),
        (values_are_cut_off, ["large"], "integrity"),
        (the_clock_ignores_other_members, ["clocks"], "source order: .* precedes its cause"),
        (kafka_does_not_fence, ["gateway"], "nothing twice: Kafka"),
        (journals_do_not_wait_for_kafka, ["gateway"], "nothing missing: Kafka"),
    ],
    ids=lambda value: getattr(value, "__name__", ""),
)
def test_the_checker_finds_a_planted_fault(plant, faults, finding, monkeypatch):
    plant(monkeypatch)
    with pytest.raises(Violation, match=finding):  # noqa: PT012
        for seed in range(40):
            World(seed, faults=faults, members=4, hold=2, events=120).run()
