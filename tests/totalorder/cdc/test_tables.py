"""The assembler with wildcards, partitioned tables and keys that have nulls."""

import pytest
from debezium import model
from debezium.assembling import assembled, assembler_for, drain, repaired
from debezium.model import events_of
from debezium.scripted import Script, advised, contents

from totalorder.cdc import IncompleteTransaction, UnsupportedRecord
from totalorder.cdc.assembly.records import topic_of
from totalorder.cdc.topics import subscribed

ALL = {"shop": ["*"]}


@pytest.fixture
def source():
    return Script()


def notices(records, tables):
    assembler = assembler_for({"shop": tables})
    assembler.feed(events_of(records))
    drain(assembler)
    return "\n".join(assembler.notices())


def test_a_wildcard_follows_a_new_table_whose_row_precedes_its_begin(source):
    records = source.snapshot(m_1=[1], other=[2], z=[3])
    begin, row, *rest = source.insert(m_2=[4], m_old=[5], other=[6])
    tables = {"shop": ["public.z", "public.m_*"]}
    items = assembled(events_of([*records, row, begin, *rest]), tables, exclude=["*_old"], must_finish=True)
    assert contents(items) == {"z": [3], "m_1": [1], "m_2": [4]}
    assert [change.after["id"] for change in items[0].changes if change.after] == [3, 1]


def test_standbys_agree_on_the_topics_after_a_table_is_added():
    one, other = (subscribed({"shop": [*names, "*"]}, ["public.log*"], []) for names in ([], ["public.new"]))
    assert (one.topics, one.pattern) == (other.topics, other.pattern)
    topics = ("shop.transaction", "shop.public.new", "shop.public.log_1", "shop.stamps", "shops.public.new")
    assert [one.selects(topic) for topic in topics] == [True, True, False, False, False]


def test_messages_and_other_producers_topics_are_not_tables(source):
    *records, end = source.insert(a=[1])
    name = b"io.debezium.connector.postgresql.LogicalDecodingMessageMonitor$LogicalDecodingMessageId@f5167ad"
    records.append(end._replace(value=end.value.replace(b"[", b'[{"data_collection":"%s","event_count":1},' % name)))
    records += Script(model.Debezium("shop.eu")).insert(a=[2])
    assert contents(assembled(events_of(records), ALL, must_finish=True)) == {"a": [1]}
    assert "Ignored record shop.eu.public.a" in notices(records, ["*"])


def test_tables_that_share_a_topic_stop_until_one_is_renamed(source):
    def sent(records):
        return [each._replace(topic=topic_of(*each.topic.split(".", 1))) for each in records]

    records = sent(source.snapshot(**{"a,b": [1], "a b": [2]}))
    with pytest.raises(UnsupportedRecord, match=r"share the topic shop\.public\.a_b.*--resync"):
        assembled(events_of(records), ALL)
    time = source.now()
    records += sent(source.snapshot(**{"a,b": [1], "c": [2]}))
    assert contents(repaired(events_of(records), ALL, time)) == {"a,b": [1], "c": [2]}


@pytest.mark.parametrize("keeps_records", [False, True])
@pytest.mark.parametrize("leaves", [{"m_1": [1, 2, 3]}, {"m_1": [1], "m_2": [2, 3]}])
def test_rows_of_a_partitioned_table_are_not_delivered_twice(source, leaves, keeps_records):
    events = events_of(source.snapshot(m=[1, 2, 3], **leaves, other=[7, 8, 9]))
    with pytest.raises(IncompleteTransaction, match=r"public\.m has the rows of public\.m_1") as caught:
        assembled(events, ALL, keeps_records=keeps_records)

    def delivered(**options):
        return contents(assembled(events, ALL, keeps_records=keeps_records, **options))

    assert delivered(exclude=advised(caught.value, "--exclude-table")) == leaves | {"other": [7, 8, 9]}
    assert delivered(exclude=["public.m_*"]) == {"m": [1, 2, 3], "other": [7, 8, 9]}
    assert delivered(skip=advised(caught.value, "--skip")) == leaves | {"m": [1, 2, 3], "other": [7, 8, 9]}


@pytest.mark.parametrize(
    ("tables", "warning"),
    [
        (["public.m", "public.m_1"], "has rows twice"),
        (["public.m"], "If these are its partitions"),
        (["public.m_1", "public.typo"], "lacks the chosen tables public.typo"),
    ],
)
def test_a_doubtful_list_of_tables_gets_a_warning(source, tables, warning):
    records = source.snapshot(m=[1], m_1=[1])
    assert warning in notices(records, tables)
    assert notices(records, ["public.m_1"]) == ""


def test_rows_with_a_null_key_are_counted_and_merged_by_their_content(source):
    ann, bob, eve, named = (*({"id": None, "name": name} for name in ("ann", "bob", "eve")), {"id": 1, "name": "bob"})
    records = source.snapshot(guests=[ann, ann, ann, bob])
    changes = (("delete", ann, None), ("insert", None, eve), ("insert", None, named), ("delete", bob, None))
    records += source.commit(*(("guests", *change) for change in changes), overlaps=True)
    (snapshot,) = assembled(events_of(records), {"shop": ["public.guests"]}, must_finish=True)
    assert sorted((change.after for change in snapshot.changes if change.after), key=repr) == [named, ann, ann, eve]


def test_rows_of_one_copy_with_a_null_key_are_all_delivered():
    rows = [{"id": None, "name": name} for name in ("ann", "ann", "bob")]
    commit = model.Commit(1, [model.Write(5, "public.guests", "insert", {"id": None}, None, r) for r in rows], 9, 0)
    (transaction,) = assembled(events_of(model.Debezium().transaction([commit], 0, 1)), {"shop": ["public.guests"]})
    assert [change.after for change in transaction.changes] == rows
