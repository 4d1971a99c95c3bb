"""Live change data capture restarts while the job is down."""

import sqlite3
from contextlib import closing

import pytest
from debezium import model
from debezium.published import published, take
from ordered_topics.cdc import exporting, written
from waiting import wait_until

import totalorder as to
from totalorder.cdc import transactions
from totalorder.subscriber.live_position import confirmed_of
from totalorder.subscriber.session.resume import early_start

pytestmark = [pytest.mark.broker, pytest.mark.slow]
LIVE = {"live": True, "start_timeout_s": 20}


@pytest.fixture
def source(broker, kafka_admin, unique_name, monkeypatch):
    monkeypatch.setattr(early_start, "JOB_WAIT_S", 0.2)
    with published(broker, kafka_admin, unique_name("cdc")) as found:
        yield found


def ids(items):
    return [item.id for item in items]


def confirm(stream):
    wait_until(lambda: stream.poll(0.05) is None and not stream.metrics().unconfirmed, "the stamps")


@pytest.mark.parametrize(
    "kept_in", ["store", *(pytest.param(each, marks=pytest.mark.long) for each in ("kafka", "app"))]
)
def test_transactions_continue_exactly(source, tmp_path, kept_in):
    commits, options, seen = source.busy(5), dict(LIVE), []
    if kept_in == "store":
        options["positions"] = to.SqlitePositions(tmp_path / "app.db")

    def finish(stream):
        (item,) = take(stream, 1)
        seen.append(item.id)
        if kept_in == "app":
            options["start"] = stream.cursor_after(item)
            return
        with closing(sqlite3.connect(tmp_path / "app.db")) as database, database:
            stream.ack(item, within=database if kept_in == "store" else None)

    source.send(source.records(commits[0]))
    with source.stream(**options) as stream:
        finish(stream)
        confirm(stream)

    source.sequencer.stamping.clear()
    half = source.records(commits[3])
    source.send([*source.records(*commits[1:3]), *half[:-1]])
    for generation in (2, 3):  # The first cursor has a stamp, and the second has none.
        with source.stream(**options) as stream:
            assert stream.metrics().generation == generation
            finish(stream)

    with source.stream(**options) as stream:
        source.send(half[-1:])
        finish(stream)
        source.sequencer.stamping.set()
        confirm(stream)
    source.send(source.records(commits[4]))
    with source.stream(**options) as stream:
        finish(stream)
    assert seen == list(map(source.id, commits))


@pytest.mark.long
def test_a_cursor_that_is_before_the_saved_position_continues_unless_records_lie_between(source, monkeypatch):
    one, two = source.busy(2)
    source.send(source.records(one))
    with source.stream(**LIVE) as stream:
        take(stream, 1, stream.ack)
        confirm(stream)
    with source.stream(**LIVE) as stream:  # Its grant advances the position, but not the cursor.
        inner, cursor_g = stream.subscriber, confirmed_of(stream.cursor.position).g
        wait_until(lambda: stream.poll(0.05) is None and confirmed_of(inner.position).g > cursor_g, "the position")

    source.sequencer.stamping.clear()
    source.send(source.records(two))
    monkeypatch.setattr(transactions, "_MAX_UNSAVED", 0)  # as in a huge transaction
    with source.stream(**LIVE) as stream:
        assert ids(take(stream, 1)) == [source.id(two)]
        source.sequencer.stamping.set()
        confirm(stream)

    source.sequencer.stamping.clear()
    with pytest.raises(to.SequencerUnavailable):
        source.stream(live=True, start_timeout_s=1)
    source.sequencer.stamping.set()
    with source.stream(**LIVE) as stream:
        assert ids(take(stream, 1)) == [source.id(two)]


def test_an_export_of_all_tables_continues_exactly(source):
    source.sequencer.publishes_cuts = True
    total = 0
    for at in source.busy(3):
        count = sum(len(list(model._events(write))) for write in source.commits[at].writes)
        source.send(source.records(at))
        with exporting(source, start_timeout_s=20) as running:
            running.wait_for(count)
        source.sequencer.stamping.clear()
        total += count
    assert len(written(source)) == total
