"""Start a new replica from a copy of a running replica's state and position.

    python late_joiner.py one.db late late.db localhost:9092

SQLite's backup API takes a consistent copy of the database of a running replica (two_replicas.py), which includes its
position. With initial="stored:replica-one", the new id takes over that position in the copy, together with the marks of
any events that concurrent handlers had finished after it. After a restart, it resumes from its own position.
"""

import argparse
import os
import sqlite3
from contextlib import closing
from pathlib import Path

from two_replicas import follow


def copied(source: str, path: str) -> None:
    """Copy the database atomically, so that a crash cannot leave a partial copy at `path`."""
    half = f"{path}.half"
    with closing(sqlite3.connect(source)) as running, closing(sqlite3.connect(half)) as copy:
        running.backup(copy)
    os.replace(half, path)


def main(source: str, name: str, path: str, servers: str) -> None:
    if not Path(path).exists():
        copied(source, path)
    follow(name, path, servers, initial="stored:replica-one")


if __name__ == "__main__":
    given = argparse.ArgumentParser()
    for name in ("source", "name", "path", "servers"):
        given.add_argument(name)
    main(**vars(given.parse_args()))
