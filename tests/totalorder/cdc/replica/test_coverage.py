"""Which tables a replica takes: the assembler and the writer together, on scripted records."""

import pytest
from debezium.assembling import assembler_for, drain
from debezium.model import events_of
from debezium.scripted import Script, advised

from totalorder.cdc import IncompleteTransaction
from totalorder.cdc.replica.coverage import Coverage
from totalorder.cdc.replica.database import connected
from totalorder.cdc.replica.writer import CannotApply
from totalorder.cdc.resync import Resync
from totalorder.cdc.topics import subscribed
from totalorder.errors import SettingsError

pytestmark = [pytest.mark.slow, pytest.mark.parametrize("kind", ["postgresql"])]

SCHEMA = """
CREATE TABLE m (id int PRIMARY KEY) PARTITION BY RANGE (id);
CREATE TABLE low PARTITION OF m FOR VALUES FROM (0) TO (10);
CREATE TABLE mid PARTITION OF m FOR VALUES FROM (10) TO (20) PARTITION BY RANGE (id);
CREATE TABLE deep PARTITION OF mid DEFAULT;
CREATE TABLE other (id int PRIMARY KEY);
"""
HIGH = "CREATE TABLE high PARTITION OF m FOR VALUES FROM (20) TO (30)"
SCANNED = {"m": [1, 11], "low": [1], "mid": [11], "deep": [11], "other": [99]}


class Replica:
    def __init__(self, postgres, url):
        self._postgres, self._url, self._point = postgres, url, (None, {})
        self.source, self.records = Script(), []

    def sql(self, text):
        return self._postgres.sql("target", text)

    def ids(self, table="m"):
        return [each for (each,) in self.sql(f"SELECT id FROM {table} ORDER BY id")]

    def run(self, tables=(), exclude=(), *, resync=None, meanwhile=(0, "")):
        """Continue from the cursor. `meanwhile` is the number of a record, and a statement to run before it."""
        after, marks = self._point
        resync = Resync(["shop"], resync, (), is_required=False, has_events=False)
        with connected(self._url) as target:
            coverage = Coverage(target, tables, exclude)
            topics = subscribed({"shop": coverage.names}, coverage.excluded, ())
            assembler = assembler_for({"shop": coverage}, resync.marks(marks), resyncing=resync.unfinished(marks))
            for event in events_of(self.records)[after.g if after else 0 :]:
                if event.g == meanwhile[0]:
                    self.sql(meanwhile[1])
                assembler.feed([event] * topics.selects(event.topic))
                if batch := drain(assembler):
                    coverage.writer.commit(batch, lambda _: None)
                self._point = assembler.point()
            assert assembler.waiting() is None


@pytest.fixture
def replica(postgres, new_target):
    return Replica(postgres, new_target(SCHEMA))


@pytest.mark.parametrize("tables", [[], ["m"]])
@pytest.mark.parametrize("via_root", [False, True])
@pytest.mark.parametrize("overlaps", [False, True])
def test_a_partitioned_table_is_equal_also_with_a_new_partition(replica, tables, via_root, overlaps):
    source, (low, deep, high) = replica.source, ["m"] * 3 if via_root else ("low", "deep", "high")
    replica.records = source.snapshot(**SCANNED)
    replica.records += source.commit((low, "delete", {"id": 1}, None), overlaps=overlaps)
    replica.records += source.insert(**{deep: [12]}, other=[98])
    replica.records += source.insert(**{high: [21]})
    replica.run(tables, meanwhile=(len(replica.records) - 2, HIGH))
    assert (replica.ids(), replica.ids("other")) == ([11, 12, 21], [] if tables else [98, 99])


def test_only_one_level_of_a_partitioned_table_needs_to_arrive(replica):
    source = replica.source
    replica.records = [each for each in source.snapshot(**SCANNED) if each.topic != "shop.public.m"]
    replica.records += source.insert(low=[2])
    replica.run()
    assert replica.ids() == [1, 2, 11]
    replica.records += source.snapshot(m=[3, 13]) + source.insert(m=[4])
    replica.run()
    assert replica.ids() == [3, 4, 13]
    replica.records += source.snapshot(m=[5, 15]) + source.insert(low=[6], overlaps=True) + source.insert(low=[7])
    replica.run()
    assert replica.ids() == [5, 6, 7, 15]


@pytest.mark.parametrize("tables", [[], ["m"]])
@pytest.mark.parametrize("is_scanned", [False, True])
@pytest.mark.parametrize("creates", [False, True])
def test_an_unknown_table_stops_until_it_is_created_or_excluded(replica, tables, is_scanned, creates):
    source, high = replica.source, [20] * is_scanned
    replica.records = source.snapshot(**SCANNED | {"m": [1, 11, *high], "high": high}) + source.insert(low=[2])
    begin, row, *rest = source.insert(high=[21], low=[3])
    replica.records += [row, begin, *rest]
    with pytest.raises(CannotApply, match=r"the target has no table public\.high") as caught:
        replica.run(tables)
    assert replica.ids() == ([] if is_scanned else [1, 2, 11])
    if creates:
        replica.sql(HIGH)
    replica.run(tables, [] if creates else advised(caught.value, "--exclude-table"))
    assert replica.ids() == [1, 2, 3, 11, *[*high, 21] * creates]


@pytest.mark.parametrize("choice", [{"tables": ["low"]}, {"exclude": ["mid"]}])
def test_some_partitions_stop_at_a_change_via_the_root(replica, choice):
    source = replica.source
    replica.records = source.snapshot(**SCANNED) + source.insert(low=[2], deep=[12]) + source.insert(m=[3])
    with pytest.raises(CannotApply, match=r"only some partitions.*--resync") as caught:
        replica.run(**choice)
    assert replica.ids() == [1, 2]
    time = source.now()
    replica.records += source.snapshot(m=[1, 2, 3, 11, 12]) + source.insert(m=[4])
    replica.run(advised(caught.value, "--table"), resync=time)
    assert replica.ids() == [1, 2, 3, 4, 11, 12]


def test_a_resync_stops_at_a_table_that_the_source_lacks_until_it_is_excluded(replica):
    time = replica.source.now()
    replica.records = replica.source.snapshot(m=[1]) + replica.source.insert(m=[2])
    with pytest.raises(IncompleteTransaction, match=r"lacks the chosen tables public\.other") as caught:
        replica.run(resync=time)
    replica.run(exclude=advised(caught.value, "--exclude-table"), resync=time)
    assert replica.ids() == [1, 2]


def test_a_table_that_turns_out_to_be_no_partition_is_left_out_after_a_restart(replica):
    replica.records = replica.source.snapshot(**SCANNED, new=[]) + replica.source.insert(low=[2])
    replica.records += replica.source.insert(new=[1], low=[3])
    with pytest.raises(CannotApply, match="Start again"):
        replica.run(["m"], meanwhile=(len(replica.records), "CREATE TABLE new (id int)"))
    replica.run(["m"])
    assert (replica.ids(), replica.ids("new")) == ([1, 2, 3, 11], [])


@pytest.mark.parametrize(
    ("wrong", "message", "corrected"),
    [
        ((["m"], ["m*"]), "both chosen and excluded. Correct --table or --exclude-table", (["m"], ["o*"])),
        (([], ["*"]), "All its tables are excluded. Correct --exclude-table", ([], ["other"])),
        ((["typo"], []), "no table", (["m"], [])),
    ],
)
def test_contradictory_flags_are_refused_until_they_are_corrected(replica, wrong, message, corrected):
    replica.records = replica.source.snapshot(**SCANNED) + replica.source.insert(low=[2])
    with pytest.raises(SettingsError, match=message):
        replica.run(*wrong)
    replica.run(*corrected)
    assert (replica.ids(), replica.ids("other")) == ([1, 2, 11], [])
