"""The kafka-python Transport for live delivery, which returns every record as soon as it arrives."""

import time
from collections.abc import Collection, Mapping
from itertools import chain
from typing import Any

from totalorder.kafka.config import plain_names
from totalorder.kafka.kafka_python.consumer import KafkaPythonConsumer
from totalorder.kafka.kafka_python.transport import KafkaPythonTransport
from totalorder.kafka.live import AT_ONCE, TRUST_S, IdChecks, Pacer
from totalorder.kafka.topic_ids import ASK_AGAIN_S, NamedPartition
from totalorder.kafka.transport import Record


class KafkaPythonLiveTransport(KafkaPythonTransport):
    """Reads all partitions with one consumer, so that one fetch waits for all of them. It is not used for writing."""

    def __init__(self, bootstrap_servers: str, kafka: Mapping[str, str] | None = None, **limits: Any) -> None:
        super().__init__(bootstrap_servers, {**(kafka or {}), **AT_ONCE}, **limits)
        self._checks = IdChecks()
        self._pacer = Pacer(plain_names(kafka or {}), is_client_pausing=False)
        self._tuned: Any = None

    def _fetched(self, timeout_s: float) -> list[list[Record]]:
        if self._tuned is not self._others.consumer:
            self._tuned = self._others.consumer
            _pace_fetches(self._tuned._fetcher, self._pacer)
        if kept := self._others.take():
            return kept
        fetcher = self._tuned._fetcher
        if (pause_s := self._pacer.left_s) and (fetcher.in_flight_fetches() or fetcher._completed_fetches):
            return self._take(self._others, min(pause_s, timeout_s))  # Other brokers' responses need not wait.
        left_s = self._pacer.wait(timeout_s)
        return [] if left_s is None else self._take(self._others, min(left_s, ASK_AGAIN_S))

    def _identified(
        self, reader: KafkaPythonConsumer, found: Mapping[NamedPartition, list[Record]]
    ) -> Mapping[NamedPartition, list[Record]]:
        now = time.monotonic()
        for at in found:
            self._checks.came(at.topic, now)
        if now < self._identify_at and all(self._checks.age_s(at.topic, now) < TRUST_S for at in found):
            return found
        return super()._identified(reader, found)

    def _identify(self, names: Collection[str]) -> bool:
        if not names:
            return True
        asked = time.monotonic()
        names = {*names, *(self._checks.active(asked) & self._by_id.names)}
        if is_answered := super()._identify(names):
            self._pacer.responded(time.monotonic() - asked)
            self._checks.note(self._by_id.names.intersection(names), asked)
        return is_answered


def _pace_fetches(fetcher: Any, pacer: Pacer) -> None:
    """Sends no fetch during a pause, and makes the broker respond at once to a fetch that omits partitions.

    kafka-python 3.0.12 sends the next fetch while it returns records, so that response would be stale after the pause.
    It omits the partitions whose records have just arrived, and does not request them before that fetch ends.
    """
    drain, fetchable = fetcher.fetched_records, fetcher._fetchable_partitions
    wait_ms = fetcher.config["fetch_max_wait_ms"]

    def drained(*arguments: Any, **options: Any) -> Any:
        found, has_more = drain(*arguments, **options)
        if not pacer.left_s:
            pacer.fetched(list(chain.from_iterable(found.values())))
        return found, has_more

    def due() -> Any:
        found = [] if pacer.left_s else fetchable()
        is_partial = len(found) < len(fetcher._subscriptions.fetchable_partitions())
        fetcher.config["fetch_max_wait_ms"] = 0 if is_partial else wait_ms
        return found

    fetcher.fetched_records, fetcher._fetchable_partitions = drained, due
