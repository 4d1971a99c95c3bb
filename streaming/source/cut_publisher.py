"""Publishes the job's cuts on the cuts topic."""

import time
from collections.abc import Callable
from dataclasses import replace

from totalorder.kafka.log.writer import LogWriter
from totalorder.sequencer.wire.cuts import Cut, CutEncoder
from totalorder.sequencer.wire.names import DomainTopics
from totalorder.streaming.checkpoint.offset_log import BatchEnd, batches_of
from totalorder.streaming.source.settings import SourceSettings


class CutPublisher:
    """Sends each cut once. An earlier process may have sent it too.

    A trigger's first cut may be sent before Spark has logged the trigger, and the others only afterwards. Each names
    its place in the trigger, which shows readers the cuts that may still be unstamped or replaced. `cut_of` builds the
    cut of the batch between two ends.
    """

    def __init__(self, settings: SourceSettings, cut_of: Callable[[BatchEnd, BatchEnd], Cut]) -> None:
        self._timeout_s, self._cut_of = settings.broker_timeout_s, cut_of
        self._writer = LogWriter(settings.bootstrap_servers, settings.kafka, DomainTopics(domain=settings.domain).cuts)
        self._encoder = CutEncoder()
        self._newest: BatchEnd | None = None

    def send(self, begin: BatchEnd, end: BatchEnd) -> None:
        """Sends those cuts of the trigger from `begin` to `end` that this process has not just sent."""
        sent = end.cuts.index(self._newest) + 1 if self._newest in end.cuts else 0
        for before, after in batches_of(begin, end)[sent:]:
            cut = replace(self._cut_of(before, after), earlier=before.cut - begin.cut)
            record = self._encoder.encode(cut, now_s=time.monotonic())
            self._writer.send(record.value, record.headers)
            self._newest = after

    def await_acknowledged(self) -> None:
        """Returns once Kafka has all cuts that were sent. Raises BrokerUnavailable."""
        self._writer.await_acknowledged(self._timeout_s)

    def close(self) -> None:
        """Closes the connection."""
        self._writer.close()
