"""A value of another type is a bug. A value that does not fit rejects its event."""

from datetime import date

import pytest
import sqlalchemy as sa
from services.running import model_with

from totalorder.errors import EventRejected
from totalorder.service.rows.columns import WrongType
from totalorder.service.rows.tables import Table


@pytest.mark.parametrize(
    ("kind", "value", "name"),
    [
        (sa.Integer(), "secret", "str"),
        (sa.Integer(), 1.5, "float"),
        (sa.Numeric(10, 2), "secret", "str"),
        (sa.Text(), 5, "int"),
        (sa.JSON(), {"secret": date(2027, 1, 1)}, "date"),
    ],
)
def test_a_value_of_another_type_is_a_bug(kind, value, name):
    converter = Table(model_with(value=sa.Column(kind))).converter
    row = {"id": 1, "value": value}
    for convert in (converter.stored, lambda row: converter.changed({"id": 1, "value": None}, row)):
        with pytest.raises(WrongType) as raised:
            convert(row)

        error = raised.value
        why = f"cannot hold a value of the type {name}"
        assert not isinstance(error, EventRejected)
        assert error.what == f"The column things.value has the type {type(kind).__name__}, and {why}"
        assert (error.rejection.kind, error.rejection.reason) == (
            "ConstraintViolated",
            f"The column things.value {why}",
        )


@pytest.mark.parametrize(
    ("kind", "value"),
    [
        (sa.Integer, None),
        (sa.JSON, None),
        (sa.Integer, 2**31),
        (sa.String(1), "ab"),
        (sa.Enum("a"), "b"),
        (sa.Uuid, "x"),
    ],
)
def test_a_value_that_does_not_fit_is_rejected(kind, value):
    with pytest.raises(EventRejected, match="cannot hold"):
        Table(model_with(value=sa.Column(kind, nullable=False))).converter.stored({"id": 1, "value": value})


def test_a_key_of_another_type_is_a_bug_and_an_impossible_one_has_no_row():
    model = model_with()
    table = Table(model)
    assert [table.key_from(key) for key in (None, 2**31, 1)] == [None, None, 1]
    with pytest.raises(WrongType, match=r"things\.id has the type Integer"):
        table.key_from("1")
    with pytest.raises(WrongType, match=r"things\.id has the type Integer"):
        table.new_key(model(id="1"))
    with pytest.raises(EventRejected, match="cannot hold None"):
        table.new_key(model())
