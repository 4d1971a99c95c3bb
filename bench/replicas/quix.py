"""Times quix_program.py by its committed offsets, and reads its balances from its changelog topic."""

import json
import subprocess
import time
from contextlib import closing
from pathlib import Path
from typing import Any

from confluent_kafka import OFFSET_BEGINNING, Consumer, TopicPartition

from totalorder.bench.harness.lifecycle import Check, wait_until
from totalorder.bench.replicas.backlogs import Backlog
from totalorder.errors import SettingsError

PROGRAM = Path(__file__).with_name("quix_program.py")
_TIMEOUT_S, _POLL_S = 600.0, 0.05
_BALANCE = b'|"balance"'


def check_available(python: Path | None) -> None:
    """Raises SettingsError unless this Python has Quix Streams."""
    remedy = "Install quixstreams in a separate virtual environment, and pass its Python as --beside"
    if python is None:
        raise SettingsError("The part quix needs --beside", remedy=remedy)
    try:
        subprocess.run([python, "-c", "import quixstreams"], capture_output=True, check=True)
    except OSError, subprocess.CalledProcessError:
        raise SettingsError(f"--beside: {python} cannot import quixstreams", remedy=remedy) from None


def watch_commits(servers: str, group: str, backlog: Backlog, check: Check) -> list[tuple[float, int]]:
    """Waits for the backlog's end. Returns the time of each commit, and the number of events committed by then."""
    commits: dict[int, float] = {}
    with closing(_consumer(servers, group)) as consumer:

        def is_at_end() -> bool:
            (found,) = consumer.committed([TopicPartition(backlog.topics[0], 0)], _TIMEOUT_S)
            if found.offset > 0:
                commits.setdefault(found.offset, time.monotonic())
            return bool(found.offset == backlog.events)

        wait_until(is_at_end, "Waiting for Quix Streams", _TIMEOUT_S, check=check, every_s=_POLL_S)
    return [(time_s, events) for events, time_s in commits.items()]


def balances(servers: str, group: str, backlog: Backlog) -> dict[str, int]:
    """Returns the committed balances."""
    found: dict[str, int] = {}
    with closing(_consumer(servers, "check")) as consumer:
        consumer.assign([TopicPartition(f"changelog__{group}--{backlog.topics[0]}--default", 0, OFFSET_BEGINNING)])

        def is_at_end() -> bool:
            records = consumer.consume(10_000, _POLL_S)
            for record in records:
                if not record.error() and record.key().endswith(_BALANCE):
                    found[record.key().removesuffix(_BALANCE).decode()] = json.loads(record.value())
            return any(record.error() for record in records)

        wait_until(is_at_end, "Reading the changelog", _TIMEOUT_S, every_s=0)
    return found


def _consumer(servers: str, group: str) -> Any:
    settings = {"enable.auto.commit": False, "enable.partition.eof": True, "fetch.queue.backoff.ms": 10}
    return Consumer({"bootstrap.servers": servers, "group.id": group, **settings})
