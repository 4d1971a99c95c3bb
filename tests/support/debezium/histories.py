"""Random histories of a real source whose columns are all integers."""

from contextlib import suppress

import psycopg

from debezium import judge


def random_history(postgres, database, schema, tables, transactions):
    """Returns the changes of each transaction that PostgreSQL accepts, with the rows of `tables` after it.

    A transaction is a list of statements. Those that PostgreSQL refuses are left out.
    """
    postgres.create(database, f"{schema}; CREATE TABLE tick (id serial PRIMARY KEY)")
    judge.start_recording(postgres, database)
    after = []
    with postgres.connect(database) as source:
        for statements in transactions:
            with suppress(psycopg.IntegrityError):
                with source.transaction():
                    source.execute("INSERT INTO tick DEFAULT VALUES")  # Without a change, it would not be recorded.
                    for statement in statements:
                        with suppress(psycopg.IntegrityError, psycopg.errors.ObjectInUse), source.transaction():
                            source.execute(statement)
                after.append({table: sorted(source.execute(f"TABLE {table}"), key=repr) for table in tables})

    commits = judge.commits(postgres, database)
    changes = [[each for each in commit if each.table != "public.tick"] for commit in commits]
    return list(zip(changes, after, strict=True))


def old_and_new(written):
    """Returns the two rows of a change, each None if it is absent."""
    rows = (written.old, written.new)
    return [{name: None if v == "null" else int(v) for name, v in row.items()} or None for row in rows]
