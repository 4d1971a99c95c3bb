"""Finds the positions at which a query starts and ends. It runs on the driver and reads no events."""

import time

from totalorder.errors import EventsLost, SettingsError
from totalorder.kafka.compacted import unread_yet
from totalorder.kafka.kafka_python.transport import KafkaPythonTransport
from totalorder.kafka.transport import Record
from totalorder.sequencer.wire.names import DomainTopics
from totalorder.spark.options import SourceOptions
from totalorder.subscriber.fetch.seek import StartLocator
from totalorder.subscriber.fetch.stamps_scanner import StampsScanner
from totalorder.subscriber.position import Position
from totalorder.subscriber.start import Start


class Bounds:
    """Keeps its connections until `close`, because a stream asks for the newest position at every trigger."""

    def __init__(self, options: SourceOptions) -> None:
        self._options, self._stamps = options, DomainTopics(domain=options.domain).stamps
        self._transport = KafkaPythonTransport(
            options.servers, options.kafka, prompt={self._stamps}, outage_timeout_s=options.timeout_s
        )
        self._newest: tuple[object, int] = None, 0
        """The id and end offsets of the stamps topic, and the last g below them."""
        self._heard_s = 0.0

    def newest(self) -> Position:
        """Returns the position of the last stamp. Its g is 0 if Kafka has no stamps."""
        scanner, log = self._scanner(), self._transport.topic_id(self._stamps)
        if (ends := (log, scanner.ends)) != self._newest[0]:
            self._newest = ends, scanner.last_marks()[1]
        return Position(self._options.domain, log, self._newest[1])

    def require_stamps(self) -> None:
        """Raises EventsLost if retention has deleted all stamps, so that the newest position is unknown."""
        if any(self._scanner().begins.values()) and not self.newest().g:
            raise EventsLost(
                f"Stamps deleted: {self._stamps} is empty, so the order has no position to start at",
                remedy="Start the query after the next event is stamped, and increase that topic's retention",
            )

    def locate(self, point: Start) -> Position:
        """Returns a point's position. Raises SettingsError if it is in another order or after the last stamp."""
        if isinstance(point, Position):
            check_reached(point, self.newest())
            return point
        if point == "now":
            return self.newest()
        with self._options.reader(start=point) as reader:
            found = reader.position
        if point == "earliest" and any((scanner := self._scanner()).begins.values()):
            # A task can start only where the stamps before it show that none is missing.
            firsts = scanner.firsts(scanner.searched).values()
            return found.at(max([found.g, *(first.g for first in firsts if first)]))
        return found

    def _scanner(self) -> StampsScanner:
        options, self._heard_s = self._options, time.monotonic()
        if not (partitions := self._transport.partitions(self._stamps)):
            raise SettingsError(
                f"Domain not found: {options.domain!r} has no topic {self._stamps} on this broker",
                remedy="Check the options domain and kafka.bootstrap.servers",
            )
        return StartLocator(self._transport, options.domain, options.choice, partitions, self._polled).log

    def _polled(self, _: list[Record], came: bool) -> None:
        if came:
            self._heard_s = time.monotonic()
        elif time.monotonic() > self._heard_s + self._options.timeout_s:
            raise unread_yet(self._stamps, self._options.timeout_s, "kafkaConsumer.pollTimeoutMs")

    def close(self) -> None:
        """Disconnects."""
        self._transport.close()


def check_reached(position: Position, newest: Position) -> None:
    """Raises SettingsError if a position belongs to another order, or lies after `newest`."""
    position.check_order(newest)
    if position.g > newest.g:
        raise SettingsError(
            f"Position is after the last stamp: {position}, but the stamps end at g {newest.g}",
            remedy="Use latest or an earlier position. If a query has read that far, Kafka has lost stamps",
        )
