"""The two threads that connect a worker's Agreement to the domain's history topic."""

import math
import threading
import time
from collections.abc import Callable, Collection

from totalorder.errors import BrokerUnavailable
from totalorder.kafka.transport import Partition, Record, Transport, headers_of
from totalorder.service.history import records
from totalorder.service.history.agreement import INTERVAL_S, Agreement
from totalorder.service.history.event_keys import EventKeys
from totalorder.service.history.records import Entry, View
from totalorder.service.log import LOG
from totalorder.service.settings import Settings
from totalorder.service.worker.chore import Chore
from totalorder.service.worker.clients import clients_for
from totalorder.subscriber.api.ordered_records import SITE
from totalorder.subscriber.in_memory import ServiceClients

_POLL_S = 0.1
_END_S = 0.3
"""How often the reader requests the topic's end offset, which renews its lease."""
_LAST_STATUS_S = 2.0
_DEPLOY_S = 5.0
"""For how long after a new release has taken the lead an older one may not know of that."""


def entry_of(record: Record, service: str) -> Entry | None:
    """Return a record's content, unless it is another service's or malformed. Raises StateError."""
    if record.key not in (None, service.encode()):
        return None
    site = headers_of(record).get(SITE)
    try:
        return records.decode(record.value, None if site is None else site.decode())
    except ValueError:
        LOG.warning("skipped the malformed record %s@%d", record.topic, record.offset)
        return None


class History:
    """Every worker follows the history, because a standby must also stop serving if its replica differs.

    Attributes:
        changed: Hold it to use `agreement`. It is notified after each poll.
    """

    def __init__(self, settings: Settings, handles: Collection[str], view: View) -> None:
        self.keys = EventKeys()
        self.agreement = Agreement(settings.id, settings.code_version, handles, view, self.keys.label)
        self.changed = threading.Condition()
        self._release = settings.code_version
        self._has_led = False
        self._other_led_at = -math.inf

        site = settings.history_site()
        clients = clients_for(site.bootstrap_servers, site.kafka)
        clients.create_topics(site.domain)
        at = Partition(site.names.history, 0)
        self._writer = _Writer(settings, self, clients, at)
        self._reader = _Reader(settings, self, clients, at)
        self._writer.start()
        self._reader.start()

    def close(self) -> None:
        """End the threads."""
        self._reader.close()
        self._writer.close()

    @property
    def problem(self) -> str:
        """Why the topic cannot be read or written, if so."""
        return self._reader.problem or self._writer.problem

    @property
    def is_deploying(self) -> bool:
        """Whether this process has a new release, whose requests older code may still apply."""
        return time.monotonic() < self._other_led_at + _DEPLOY_S

    def note_lead(self) -> None:
        """Call it after each poll."""
        leader = self.agreement.leadership.lead.release
        self._has_led |= leader == self._release
        if leader and not self._has_led:
            self._other_led_at = time.monotonic()

    def await_end(self, is_stopping: Callable[[], bool]) -> None:
        """Wait until the history is read up to now. Raises BrokerUnavailable."""
        began = time.monotonic()
        self._reader.request_end()
        with self.changed:
            while self.agreement.leadership.read_at < began and not is_stopping():
                if self._reader.problem:
                    raise BrokerUnavailable(f"The history cannot be read: {self._reader.problem}")
                self.changed.wait(_POLL_S)

    def publish(self) -> None:
        """Publish the status now, if it has changed."""
        self._writer.wake()

    def read_skipped(self) -> None:
        """Replace the runs in memory with the next ones."""
        self._reader.wants_skipped = True

    def end_turn(self) -> None:
        """Publish the remaining sums, and that the replica has stopped, so that no other release waits for it."""
        self._writer.is_ending = True
        self._writer.wake()
        with self.changed:
            self.changed.wait_for(lambda: not self._writer.is_ending, _LAST_STATUS_S)
            self._writer.is_ending = False


class _Connected(Chore):
    def __init__(self, settings: Settings, history: History, clients: ServiceClients, at: Partition) -> None:
        super().__init__(settings.id, f"use {at.topic}")
        self._service = settings.name
        self._history = history
        self._agreement = history.agreement
        self._clients = clients
        self._at = at
        self._transport: Transport | None = None

    def _step(self) -> float | None:
        try:
            if self._transport is None:
                self._transport = self._clients.transport([self._at.topic])
                self._connect(self._transport)
            wait_s = self._use(self._transport)
        except BaseException:
            self._disconnect()
            raise
        self._note_success()
        return wait_s

    def _connect(self, transport: Transport) -> None:
        pass

    def _use(self, transport: Transport) -> float:
        raise NotImplementedError

    def _disconnect(self) -> None:
        transport, self._transport = self._transport, None
        if transport is not None:
            transport.close()


class _Writer(_Connected):
    is_ending = False
    _unsent: records.Status | None = None

    def _use(self, transport: Transport) -> float:
        with self._history.changed:
            is_last = self.is_ending
            self._unsent = self._unsent or self._agreement.next_status(time.monotonic(), is_last=is_last)
            if self._unsent is None:
                self.is_ending &= not is_last
                self._history.changed.notify_all()
                return INTERVAL_S

        transport.send(self._at, self._service.encode(), records.encode(self._unsent))
        self._unsent = None
        return 0.0


class _Reader(_Connected):
    wants_skipped = False
    _end: int | None = None
    """An end offset that is not reached yet."""
    _end_at = 0.0

    def request_end(self) -> None:
        self._is_end_due = True

    def _connect(self, transport: Transport) -> None:
        if not (topic_id := transport.topic_id(self._at.topic)):
            raise BrokerUnavailable(f"Topic {self._at.topic} does not exist", remedy="Restart a worker to create it")
        end = transport.end_offsets([self._at])[self._at]
        with self._history.changed:
            offset = self._agreement.resume(topic_id, end)
        self._seek(transport, offset)
        self._end = None
        self._is_end_due = True

    def _seek(self, transport: Transport, offset: int) -> None:
        transport.read(self._at, max(offset, transport.beginning_offsets([self._at])[self._at]))

    def _use(self, transport: Transport) -> float:
        agreement = self._agreement
        if self.wants_skipped:
            with self._history.changed:
                self.wants_skipped = False
                offset = agreement.forget_runs()
            self._seek(transport, offset)

        if self._end is None and (self._is_end_due or time.monotonic() >= self._end_at + _END_S):
            self._is_end_due = False
            self._end_at = time.monotonic()
            self._end = transport.end_offsets([self._at])[self._at]
        is_at_end = self._end is not None and transport.position(self._at) >= self._end
        found = [] if is_at_end else transport.poll(_POLL_S)
        entries = [(entry, record.offset) for record in found if (entry := entry_of(record, self._service))]
        position = transport.position(self._at)

        with self._history.changed:
            for entry, offset in entries:
                agreement.note(entry, offset, time.monotonic())
            agreement.offset = max(agreement.offset, position)
            if self._end is not None and position >= self._end:
                agreement.leadership.read_at = self._end_at
                self._end = None
            has_no_room = agreement.skipped is not None and position < agreement.offset
            self._history.note_lead()
            self._history.changed.notify_all()

        if has_no_room:
            self._seek(transport, agreement.offset)
        if entries:
            self._history.publish()
        return 0.0
