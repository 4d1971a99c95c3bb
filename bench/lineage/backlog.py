"""Orders a backlog of events with unique keys, and delivers it to one subscriber."""

import time
from pathlib import Path
from typing import Any

from deltalake import DeltaTable

from totalorder import Subscriber
from totalorder.bench.harness.deployment import DOMAIN, Deployment
from totalorder.errors import Error

PARTITIONS = 8
SUBSCRIBER = "audited"
TIMEOUT_S = 600.0
_RATE = 200_000
_BATCH_EVENTS = 10_000


def subscribe(deployment: Deployment) -> None:
    """Creates the domain and the subscription. The sequencer is stopped afterwards."""
    job = deployment.start_job()
    deployment.subscribe(SUBSCRIBER)
    deployment.stop(job)


def order(deployment: Deployment, events: int) -> float:
    """Publishes events. Returns the time from the sequencer's start until the subscriber has acknowledged them."""
    deployment.publish(events, _RATE)
    began = time.monotonic()
    job = deployment.start_job()
    _receive(deployment, events)
    seconds = time.monotonic() - began
    deployment.stop(job)
    return seconds


def _receive(deployment: Deployment, left: int) -> None:
    where: dict[str, Any] = {"domain": DOMAIN, "bootstrap_servers": deployment.servers}
    with Subscriber(deployment.topics, id=SUBSCRIBER, start_timeout_s=TIMEOUT_S, **where) as subscriber:
        while left > 0:
            if not (batch := subscriber.poll_batch(_BATCH_EVENTS, TIMEOUT_S)):
                raise Error(f"Delivery has stalled with {left:,} events left")
            left -= len(batch)
            subscriber.ack(batch)


def catch_up_words(deployment: Deployment) -> tuple[str, ...]:
    """Returns the command that records the backlog, without --tables."""
    return "lineage", "--domain", DOMAIN, "--bootstrap-servers", deployment.servers, "--until-caught-up"


def check_rows(root: Path, events: int) -> None:
    """Raises Error unless the tables have each event and its delivery."""
    for name in ("events", "deliveries"):
        rows = DeltaTable(root / name).to_pyarrow_dataset().count_rows()
        if rows != events:
            raise Error(f"The table {name} has {rows:,} rows for {events:,} events")
