"""The receiver of `bench job --beside`. Other releases call it, so its path, arguments and messages must not change."""

from collections.abc import Sequence
from multiprocessing.connection import Connection

from totalorder.bench.harness.readers import Reading, receive


def receive_ordered(pipe: Connection, servers: str, topics: Sequence[str], domain: str) -> None:
    """Receives the topics with a Subscriber that reads by stamps, and responds like `note_arrivals`."""
    receive(
        pipe, Reading(way="stamps-subscriber", servers=servers, topics=tuple(topics), domain=domain, client="confluent")
    )
