"""The width of the column that holds a federation's position."""

import pytest
from harness.postgres import postgres
from sqlalchemy import create_engine, text

import totalorder as to
from totalorder.subscriber.positions.store import place_chars


@pytest.mark.slow
def test_the_width_of_a_postgresql_column_is_read_and_the_advised_statement_changes_it():
    with postgres() as folder:
        engine = create_engine(f"postgresql+psycopg://test@/postgres?host={folder}")
        store = to.SqlAlchemyPositions(engine)
        assert place_chars(store) == 2_000
        store._prepare()
        assert place_chars(store) == 2_000
        for width in (300, 5_000):
            with engine.begin() as connection:
                connection.execute(text(f"ALTER TABLE totalorder_positions ALTER COLUMN place TYPE VARCHAR({width})"))
            assert place_chars(store) == width
        engine.dispose()
