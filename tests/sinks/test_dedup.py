"""Two rows with one key are equal exactly if Python finds them equal, also in nested columns."""

import pyarrow as pa
import pytest
from hypothesis import given, strategies as st

from totalorder.errors import Contradiction
from totalorder.sinks.decode import SCHEMAS
from totalorder.sinks.dedup import unseen

TEXTS, NUMBERS = st.sampled_from(["a", "b"]), st.integers(0, 1)
PARTS = st.none() | st.fixed_dictionaries({"kafka_topic": st.none() | TEXTS, "begin_offset": st.none() | NUMBERS})
VALUES = {
    ("cuts", "taken"): st.lists(PARTS, max_size=2),
    ("cuts", "slice_times"): st.lists(st.none() | NUMBERS, max_size=2),
    ("events", "entries"): st.lists(st.tuples(TEXTS, NUMBERS), max_size=2),
}


@pytest.mark.parametrize(("table", "column"), VALUES)
@given(data=st.data())
def test_a_repeat_is_dropped_if_it_is_equal_and_refused_otherwise(table, column, data):
    def rows(values):
        found = [{"cut": at, "cuts_offset": at, "g": at, column: value} for at, value in enumerate(values)]
        return pa.Table.from_pylist(found, schema=SCHEMAS[table])

    values = st.none() | VALUES[table, column]
    stored = data.draw(st.lists(values, min_size=1, max_size=4))
    again = list(stored)
    again[data.draw(st.integers(0, len(stored) - 1))] = data.draw(values)

    if again == stored:
        assert len(unseen(table, rows(stored), rows([*again, None]))) == 1
    else:
        with pytest.raises(Contradiction, match=f"differs in {column}"):
            unseen(table, rows(stored), rows(again))
