"""A replica's sum of digests differs exactly if an event's outcome, result or writes have."""

import importlib.util
from dataclasses import make_dataclass
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from pathlib import Path
from types import SimpleNamespace

import msgspec
import pydantic
import pytest
import sqlalchemy as sa
from hypothesis import given, strategies as st
from services.databases import on, sql
from services.running import model_with, service_of

import totalorder as to
from totalorder.service.handling import digests
from totalorder.testing import MemoryDomain

SUM = "SELECT value FROM totalorder_ledger_counters WHERE name = 'digest'"
COLUMNS = {"text": sa.String(20), "price": sa.Numeric(10, 2), "at": sa.DateTime(timezone=True)}


def write(thing, key, state):
    row = state.get(thing, key) or state.add(thing(id=key, text="new", price=1.5, at=state.time))
    row.price += 1
    state.add(thing(id=100 + state.next_id()))
    state.publish("out", key)
    state.set_timer("later", key, timedelta(days=1))
    return row


def sum_of(url, variant=None, *, columns=COLUMNS, **options):
    thing = model_with(**{name: sa.Column(kind) for name, kind in columns.items()})

    def handler(key: int, state):
        row = write(thing, key, state)
        return variant(row, state) if variant and key == 2 else None

    with MemoryDomain() as domain:  # in a shared one, a replica would not commit another sum
        for key in (1, 2, 1, 2, 3):
            domain.publish("events", key, timestamp_ms=4_000_000_000_000)
        service = service_of(domain, url, handler, models=[thing], own_topic="own", outputs=["out"], **options)
        service.on_timer("later")(lambda key, state: None)
        domain.run_until_idle(service.run)
    return sql(url, SUM)


@pytest.fixture
def usual(databases):
    return sum_of(databases.new("sqlite"))


def reject(row, state):
    raise to.EventRejected("no")


def write_and_restore(row, state):
    row.text = "other"
    state.query(sa.select(row.__mapper__.class_))
    row.text = "new"


def test_each_kind_of_difference_changes_the_sum(usual, databases, monkeypatch):
    monkeypatch.setattr("totalorder.service.worker.outputs.OutputPublisher._step", lambda self: None)
    variants = [
        lambda row, state: setattr(row, "text", "other"),
        lambda row, state: setattr(row, "text", None),
        lambda row, state: setattr(row, "at", datetime.now(UTC)),
        lambda row, state: state.delete(row),
        lambda row, state: "a result",
        lambda row, state: {"a": "result"},
        lambda row, state: state.publish("out", 0),
        lambda row, state: state.cancel_timer("later", 2),
        reject,
    ]
    sums = [sum_of(databases.new("sqlite"), variant)[0] for variant in variants]
    assert len({*usual, *sums}) == 1 + len(variants)


@on("sqlite", "postgresql")
def test_other_limits_queries_and_a_new_nullable_column_do_not(usual, url):
    columns = {"note": sa.Text, **dict(reversed(COLUMNS.items()))}
    assert sum_of(url, write_and_restore, columns=columns, batch_size=1) == usual


def define_model(name, fields):
    return pydantic.create_model(name, **dict.fromkeys(fields, (object, ...)))


@pytest.mark.parametrize("define", [make_dataclass, msgspec.defstruct, define_model])
def test_a_result_that_is_a_row_may_get_a_null_field(define):
    old, new = define("Row", ["id"]), define("Row", ["id", "note"])
    first, second, third = (digests.of_result([row]) for row in (old(id=1), new(id=1, note=None), new(id=1, note="a")))
    assert first == second != third


def test_the_digests_of_the_first_release_stay(usual):
    """Never change these numbers: replicas of different releases are compared."""
    assert usual == [(2_801_925_804,)]
    results = [-1, 1 << 70, 0.5, True, "é" * 40, b"a", {"a": {"b": [1]}}]
    assert sum(digests.of_result(result) for result in results) == 17_171_108_373


def test_a_service_without_digests_keeps_no_sum(usual, url):
    assert sum_of(url, digests=False) == []


@pytest.fixture(scope="module")
def uncompiled():
    spec = importlib.util.spec_from_file_location("digests", Path(digests.__file__).with_name("digests.py"))
    spec.loader.exec_module(module := importlib.util.module_from_spec(spec))
    return module


EXTREMES = st.sampled_from([-(1 << 63), (1 << 63) - 1, "\ud800", "\ud800" * 40, Decimal("1.50")])
VALUES = (
    st.none()
    | st.integers(-(1 << 63), (1 << 63) - 1)
    | st.text()
    | st.binary()
    | st.booleans()
    | st.datetimes()
    | EXTREMES
)
ROWS = st.none() | st.fixed_dictionaries({"id": VALUES, "a": VALUES, "b": VALUES})


@given(
    versions=st.lists(st.tuples(ROWS, ROWS), max_size=3),
    result=st.recursive(VALUES | st.integers(), lambda inner: st.dictionaries(st.text(), inner)),
)
def test_the_compiled_build_equals_its_source(uncompiled, versions, result):
    rows = SimpleNamespace(table=SimpleNamespace(seeds=[("id", 0xFFFF_FFFF, True), ("a", 0, False), ("b", 7, False)]))
    changes = [(rows, None, *pair) for pair in versions]
    assert digests.of_changes(changes) == uncompiled.of_changes(changes)
    assert digests.of_result(result) == uncompiled.of_result(result)
