"""`NextTick`: finds the time of the first tick after an event, which bounds the timers that fire before it.

An event's timestamp shows that a deadline has passed although no worker was running to publish a tick. But it comes
from a producer's clock, so it counts only up to the time of the next tick, which a broker has set. That tick is the
same for every replica and every replay (docs/adr/0102).
"""

import time
from bisect import bisect_left
from collections.abc import Callable
from contextlib import suppress

from totalorder.kafka.transport import Partition, Record, Transport
from totalorder.service.batches.waits import MustWait
from totalorder.service.bookkeeping import own_topic
from totalorder.service.settings import Settings
from totalorder.subscriber.api.ordered_records import SERVICE_MARK
from totalorder.subscriber.event import Event
from totalorder.subscriber.in_memory import ServiceClients

WAIT_S = 3.0
_POLL_S = 0.05


class NextTick:
    """The applier's thread calls it. It connects at its first call, and `request` makes the ticker publish a tick."""

    def __init__(self, settings: Settings, clients: ServiceClients, request: Callable[[], None]) -> None:
        self._service = settings.name
        self._topic = settings.home().names.services
        self._is_exported = settings.options.get("export") is not None
        self._clients = clients
        self._request = request
        self._transport: Transport | None = None

        self._searched = range(0)
        """Offsets that have no tick, except in `_records`."""
        self._records: list[Record] = []
        """Those of the last poll that has found a tick. In a backlog, they have the next ticks too."""

    def close(self) -> None:
        """Disconnect."""
        transport, self._transport = self._transport, None
        if transport is not None:
            transport.close()

    def time_ms(self, event: Event, after_last_tick: int) -> int:
        """`after_last_tick` is the offset after the last tick that the database has. Raises MustWait."""
        at = Partition(event.kafka_topic if self._is_exported else self._topic, 0)
        first = event.offset if self._is_exported else after_last_tick
        stop = first
        if self._searched.start <= first <= self._searched.stop:
            stop = self._searched.stop
            index = bisect_left(self._records, first, key=lambda record: record.offset)
            if (tick := next(filter(self._is_tick, self._records[index:]), None)) is not None:
                return tick.timestamp_ms

        self._searched = range(first, stop)
        self._records = []
        return self._search(at)

    def _search(self, at: Partition) -> int:
        self._transport = transport = self._transport or self._clients.transport([at.topic])
        begin = transport.beginning_offsets([at])[at]
        end = transport.end_offsets([at])[at]
        transport.read(at, self._searched.stop if begin <= self._searched.stop <= end else begin)

        deadline = time.monotonic() + WAIT_S
        try:
            while time.monotonic() < deadline:
                if transport.position(at) >= end:
                    self._request()
                records = transport.poll(_POLL_S)
                tick = next(filter(self._is_tick, records), None)
                self._searched = range(self._searched.start, transport.position(at))
                if tick is not None:
                    self._records = records
                    return tick.timestamp_ms
        finally:
            transport.stop(at)
        raise MustWait("A timer may be due, so the replica waits for a tick", remedy=own_topic.unread(self._topic))

    def _is_tick(self, record: Record) -> bool:
        if record.key == self._service.encode() and (not self._is_exported or SERVICE_MARK in record.headers):
            with suppress(ValueError):
                message = own_topic.decode(self._service, record.value)
                return message is not None and message["kind"] == own_topic.TICK
        return False
