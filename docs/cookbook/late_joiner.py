"""Start a new replica from a copy of a running replica's state and position.

    python late_joiner.py one.db late late.db localhost:9092

SQLite's backup API takes a consistent copy of the database of a running replica (two_replicas.py), which includes its
position. The new replica starts at that position under its own id. Once it has stored a position of its own, it
resumes from that one after every restart.
"""

import argparse
import os
import sqlite3
from contextlib import closing
from pathlib import Path

from two_replicas import follow

import totalorder as to

PLACE = "SELECT place, nonce FROM totalorder_positions WHERE subscriber = ?"


def copied(source: str, path: str) -> None:
    """Copy the database atomically, so that a crash cannot leave a partial copy at `path`."""
    half = f"{path}.half"
    with closing(sqlite3.connect(source)) as running, closing(sqlite3.connect(half)) as copy:
        running.backup(copy)
    os.replace(half, path)


def main(source: str, name: str, path: str, servers: str) -> None:
    if not Path(path).exists():
        copied(source, path)
    with closing(sqlite3.connect(path)) as database:
        place, nonce = database.execute(PLACE, ("replica-one",)).fetchone()
    witness = nonce.partition("/")[2]  # with it, the start fails if a restore of Kafka has lost the copy's events
    stamped, separator, live = place.partition("~")
    bookmark = f"{stamped}_{witness}{separator}{live}" if witness else place
    follow(name, path, servers, initial=to.parse_position(bookmark))


if __name__ == "__main__":
    given = argparse.ArgumentParser()
    for name in ("source", "name", "path", "servers"):
        given.add_argument(name)
    main(**vars(given.parse_args()))
