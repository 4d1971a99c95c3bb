"""A service with a SQLite store, which also pays and calls `sync()` on command.

It can run with the package of another release, so it imports no other part of the benchmarks.
"""

import inspect
import os
import random
import sqlite3
import threading
import time
import traceback
from contextlib import closing
from typing import Any

import totalorder as to
from totalorder.kafka.kafka_python import clients
from totalorder.local.link import Link

_TIMEOUT_S = 120.0
_MAX_PAUSE_S = 0.04
"""A random pause keeps the payments from locking on to the period of a heartbeat or a fetch."""


class _Service:
    def __init__(self, link: Link, subscriber: to.Subscriber[Any]) -> None:
        self._link, self._subscriber = link, subscriber
        self._handled_s: dict[bytes, float] = {}
        """The time at which each payment was handled."""

    def handle(self, event: Any, connection: sqlite3.Connection) -> None:
        connection.execute("INSERT INTO events VALUES (?)", (event.key,))
        if event.key.startswith(b"payment"):
            self._handled_s[event.key] = time.monotonic()
        elif event.key.startswith(b"mark"):
            self._link.report(mark=event.key.decode())

    def serve_commands(self) -> None:
        """Reports the result of each command under the command's name. An error ends the process."""
        try:
            while True:
                ((name, arguments),) = self._link.await_order().items()
                self._link.report(**{name: getattr(self, name)(**arguments)})
        except Exception:
            traceback.print_exc()
            os._exit(1)

    def sync(self, seconds: float = 0.0, pause_s: float = 0.0) -> list[float]:
        """Calls `sync()` at least once, and returns the duration of each call in ms."""
        durations: list[float] = []
        end_s = time.monotonic() + seconds
        while not durations or time.monotonic() < end_s:
            began_s = time.monotonic()
            self._subscriber.sync(_TIMEOUT_S)
            durations.append((time.monotonic() - began_s) * 1000)
            time.sleep(random.uniform(0, 2 * pause_s))
        return durations

    def pay(self, servers: str, topic: str, seconds: float) -> list[dict[str, float]]:
        """Writes and calls `sync()`, one payment after another. Returns when each step ended, in ms from the write."""
        payments: list[dict[str, float]] = []
        with clients.producer(servers) as producer:
            producer.partitions_for(topic)
            end_s = time.monotonic() + seconds
            while not payments or time.monotonic() < end_s:
                time.sleep(random.uniform(0, _MAX_PAUSE_S))
                key, began_s = f"payment {time.time_ns()}".encode(), time.monotonic()
                producer.send(topic, key=key, value=b"x" * 100).get(_TIMEOUT_S)
                written_s = time.monotonic()
                self._subscriber.sync(_TIMEOUT_S)
                if key not in self._handled_s:
                    raise to.Error("sync() returned before the payment was handled", remedy="Please report this bug")
                ends = {"written_ms": written_s, "handled_ms": self._handled_s[key], "synced_ms": time.monotonic()}
                payments.append({name: (at_s - began_s) * 1000 for name, at_s in ends.items()})
        return payments


def main() -> None:
    """Runs until SIGTERM."""
    link = Link()
    with closing(sqlite3.connect(link.spec["database"])) as connection:
        connection.execute("PRAGMA journal_mode = WAL")
        connection.execute("CREATE TABLE IF NOT EXISTS events (key)")

    store = to.SqlitePositions(link.spec["database"])
    start: dict[str, Any] = {"initial": "now"} if "initial" in inspect.signature(to.Subscriber).parameters else {}
    with to.Subscriber(link.spec["topics"], live=True, positions=store, **start | link.spec["options"]) as subscriber:
        service = _Service(link, subscriber)
        threading.Thread(target=service.serve_commands, daemon=True).start()
        link.report(is_ready=True)
        has_batches = "batch_size" in inspect.signature(subscriber.run).parameters
        options: dict[str, Any] = {"batch_size": 100} if has_batches else {}
        subscriber.run(service.handle, **options)


if __name__ == "__main__":
    main()
