"""Replace a running service with a new version, without repeating or skipping an event.

    python new_version.py v1 desk.db localhost:9092
    python new_version.py v2 desk.db localhost:9092        # while the first is running

Once the sequencer grants the id to the new version, the old one gets Fenced at its next event or acknowledgement. It
rolls back its open transaction and exits, and the new version continues with that event. Each row records which version
wrote it.
"""

import argparse
import sqlite3
import sys
from contextlib import closing

import totalorder as to


def main(version: str, path: str, servers: str) -> None:
    def record(event: to.Event, connection: sqlite3.Connection) -> None:
        connection.execute("INSERT INTO done VALUES (CAST(? AS TEXT), ?)", (event.value, version))

    with closing(sqlite3.connect(path)) as database:
        database.execute("CREATE TABLE IF NOT EXISTS done (value TEXT NOT NULL, version TEXT NOT NULL)")

    try:
        with to.Subscriber(
            ["tickets"],
            id="desk",
            domain="desk",
            bootstrap_servers=servers,
            initial="complete",
            live=True,
            positions=to.SqlitePositions(path),
        ) as subscriber:
            subscriber.run(record)
    except to.Fenced as fenced:
        print(f"{version} ends: {fenced}", file=sys.stderr)


if __name__ == "__main__":
    given = argparse.ArgumentParser()
    for name in ("version", "path", "servers"):
        given.add_argument(name)
    main(**vars(given.parse_args()))
