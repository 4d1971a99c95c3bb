"""Fixtures for running the source on the shared broker, without Spark."""

import gc
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
from harness.source_driver import Driver
from harness.spark_shared import settings_for
from kafka import KafkaAdminClient

from totalorder.local.broker import LocalBroker


@pytest.fixture(autouse=True)
def interpreter(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Undoes the tuning of a source that runs in the tests' own process."""
    switch_s, thresholds = sys.getswitchinterval(), gc.get_threshold()
    monkeypatch.setattr(gc, "freeze", lambda: None)
    yield
    sys.setswitchinterval(switch_s)
    gc.set_threshold(*thresholds)


@pytest.fixture
def drive(
    broker: LocalBroker, kafka_admin: KafkaAdminClient, unique_name: Callable[[str], str], tmp_path: Path
) -> Iterator[Callable[..., Driver]]:
    made: list[Driver] = []

    def start(topics: list[str], **more: object) -> Driver:
        settings = settings_for(unique_name("cut"), broker.bootstrap_servers, tmp_path, topics=tuple(topics), **more)
        made.append(Driver(settings, kafka_admin))
        return made[-1]

    yield start
    for driver in made:
        driver.close()
