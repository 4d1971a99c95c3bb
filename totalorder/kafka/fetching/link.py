"""A consumer's connection to one broker. It never blocks, and reconnects after a failure or before its login ends."""

import math
from collections.abc import Mapping
from concurrent.futures import Future

from totalorder.common.backoff import backoff_s
from totalorder.errors import BrokerUnavailable, SettingsError
from totalorder.kafka.connection.broker import BrokerConnection, Connector
from totalorder.kafka.connection.protocol import EPOCH_END, FETCH, Address, Api, EpochQuery, epochs_request
from totalorder.kafka.fetching.background import Background
from totalorder.kafka.fetching.limits import FetchLimits
from totalorder.kafka.fetching.session import BY_ID, BY_NAME, Entry, FetchSession
from totalorder.kafka.fetching.staggering import SMALL_BYTES, Stagger
from totalorder.kafka.topic_ids import NamedPartition

_FETCH = Api("Fetch", FETCH, BY_NAME, BY_ID)
_CONNECT_S = 10.0
_UNUSED_S = 1.0
"""A connection that was unused for longer is tested before the next request."""
_REFUSED_S = 0.05


class Link:
    """Has one request in flight. Its methods raise BrokerUnavailable, and the caller then calls `fail`."""

    def __init__(self, address: Address, connector: Connector, limits: FetchLimits) -> None:
        self.address, self._connector, self._limits = address, connector, limits
        self.session = FetchSession(
            limits.client_id,
            limits.client_rack,
            is_incremental=limits.enable_incremental_fetch_sessions,
            is_committed=limits.is_committed,
        )
        self.unchecked: dict[NamedPartition, EpochQuery] = {}
        """The partitions whose new leader has yet to confirm that it has the records that were fetched."""
        self.queries: list[EpochQuery] = []
        """The last request, unless that was a fetch."""
        self.wire: BrokerConnection | None = None
        self.answer: memoryview | None = None
        """A response that has not been handled. Handle it before the next request, whose response overwrites it."""
        self.asked_at = self.ready_at = -math.inf
        """When the last request was sent, and before when no other may be."""
        self._serves_slices, self._paused_at = False, -math.inf
        self.expected_at = math.inf
        """From when the broker counts as silent."""
        self.failures, self.reason = 0, ""
        self.round_trip_s = math.inf
        """The shortest time that a fetch has taken, not counting a wait that the broker has used up."""
        self._wait_s = 0.0
        self.stagger = Stagger()
        self.second: Link | None = None
        """The connection for `repeat` and `supplement`. Its failures are ignored: this one gets the same records."""
        self._opening: Background[BrokerConnection] | None = None
        self._has_version = self._is_closed = False

    @property
    def is_in_flight(self) -> bool:
        """Whether a request is in flight."""
        return self.wire is not None and self.wire.is_in_flight

    def awaits(self, at: NamedPartition) -> bool:
        """Returns whether a fetch of this partition is in flight, or its response has not been handled."""
        return (self.is_in_flight or self.answer is not None) and at in self.session.sent

    def note_response(self, record_bytes: int) -> None:
        """Times the response to a fetch."""
        if self.wire is not None:
            took_s = self.wire.took_s
            has_expired = not record_bytes and took_s >= self._wait_s
            self.round_trip_s = min(self.round_trip_s, took_s - self._wait_s * has_expired)
            self.stagger.note(took_s, record_bytes)

    def note_refusal(self, now: float) -> None:
        """Delays the next request, because the broker would respond to it at once in the same way."""
        self.ready_at = max(self.ready_at, now + _REFUSED_S)

    def pause(self, now: float, records: int, *, has_slice: bool, at_most_s: float = math.inf) -> None:
        """Delays the next request after a fetch that brought all the records that the broker had."""
        self._serves_slices |= has_slice
        elapsed_s, self._paused_at = now - self._paused_at, now
        pause_s = self._limits.pause_after(records, elapsed_s, has_slice=has_slice, is_slice_due=self._serves_slices)
        self.ready_at = max(self.ready_at, now + min(at_most_s, pause_s))

    def prepare(self, now: float) -> float | None:
        """Connects if necessary. Returns None if a request can be sent, and otherwise when to call again."""
        if now < (ready_at := max(self.ready_at, self._staggered_at)):
            return ready_at
        if (wire := self.wire) is not None:
            if not wire.is_stale(now) and (now - self.asked_at < _UNUSED_S or not wire.is_over()):
                return None
            self.disconnect()
        if self._opening is None:
            self._opening, self.expected_at = Background("totalorder-connect", self._open), now
        if not self._opening.future.done():
            return self._opening.check_at(now)
        opened, self._opening = self._opening.future, None
        self.wire, self._has_version = opened.result(), False
        return None

    @property
    def _staggered_at(self) -> float:
        """When the next fetch is far enough from the second connection's. Otherwise the two drift together."""
        if self.second is None or not self.second.is_in_flight or self.stagger.delay_s == math.inf:
            return -math.inf
        return self.second.asked_at + self.stagger.delay_s

    def _open(self) -> BrokerConnection:
        def check() -> None:
            if self._is_closed:
                raise BrokerUnavailable("The transport is closed")

        try:
            wire = self._connector.open(self.address, _CONNECT_S, check)
        except SettingsError as error:  # These settings have worked, and a starting broker refuses valid logins.
            raise BrokerUnavailable(error.what, remedy=error.remedy) from error
        wire.max_answer_bytes = max(self._limits.receive_message_max_bytes, 2 * self._limits.fetch_max_bytes)
        return wire

    def send_request(self, now: float, wait_ms: int, min_bytes: int, max_bytes: int) -> None:
        """Sends the epoch checks if there are any, and otherwise a fetch."""
        assert self.wire is not None
        if not self._has_version:
            self.session.version = BY_ID if self.wire.version(_FETCH) == BY_ID else BY_NAME
            self._has_version = True
        self.queries, self.asked_at, self.expected_at = list(self.unchecked.values()), now, now + wait_ms / 1000
        self._wait_s = wait_ms / 1000
        if self.queries:
            self.wire.send_request(epochs_request(self.queries, self.wire.version(EPOCH_END), self._limits.client_id))
        else:
            self.wire.send_request(self.session.request(wait_ms, min_bytes, max_bytes))

    def repeat(self, now: float) -> float:
        """Repeats the fetch in flight on the second connection, if that is due. Returns when to call again."""
        if not self.is_in_flight or self.queries or self.session.version != BY_ID:
            return math.inf
        if now < (due_at := self.asked_at + self.stagger.delay_s):
            return due_at
        if self.second is not None and self.second.asked_at > self.asked_at:
            return math.inf
        return self._send_second(now, self.session.wanted, round(1000 * self.stagger.delay_s), 2 * SMALL_BYTES)

    def supplement(self, at: NamedPartition, now: float, wait_ms: int, max_bytes: int) -> float:
        """Fetches a partition on the second connection if the fetch in flight lacks it. Returns when to call again."""
        if not self.is_in_flight or self.queries or at in self.session.sent or at not in self.session.wanted:
            return math.inf
        return self._send_second(now, {at: self.session.wanted[at]}, wait_ms, max_bytes)

    def _send_second(self, now: float, wanted: Mapping[NamedPartition, Entry], wait_ms: int, max_bytes: int) -> float:
        second = self.second = self.second or Link(self.address, self._connector, self._limits)
        if second.is_in_flight or second.answer is not None:
            return math.inf
        try:
            if (later := second.prepare(now)) is not None:
                return later
            for at in [*second.session.wanted, *wanted]:
                second.session.want(at, wanted.get(at))
            second.send_request(now, wait_ms, 1, max_bytes)
        except BrokerUnavailable as error:
            second.fail(now, error.what)
        return math.inf

    def receive(self, now: float) -> None:
        """Reads what has arrived, and sets `answer` when it is complete."""
        assert self.wire is not None
        self.answer = self.wire.receive_view()
        self.expected_at = max(now, self.expected_at) if self.answer is None else math.inf

    def check_timeout(self, now: float) -> None:
        """Raises if the response is overdue. Call it only when nothing can be read."""
        if self.wire is not None and now > self.expected_at + self._limits.request_timeout_ms / 1000:
            self.wire.note_timeout()
            raise self.wire.lost("the fetch timed out")

    def fail(self, now: float, reason: str) -> None:
        """Disconnects and backs off."""
        self.disconnect()
        self.failures += 1
        self.reason = reason

        first_s = self._limits.reconnect_backoff_ms / 1000
        self.ready_at = now + backoff_s(self.failures, first_s, self._limits.reconnect_backoff_max_ms / 1000)

    def disconnect(self) -> None:
        """Discards the request in flight and its response."""
        wire, self.wire, self.answer, self.expected_at = self.wire, None, None, math.inf
        self.session.restart()
        if wire is not None:
            wire.close()

    def close(self) -> None:
        """Disconnects for good."""
        self._is_closed = True
        self.disconnect()
        if self.second is not None:
            self.second.close()
        if self._opening is not None:
            self._opening.future.add_done_callback(_close_opened)
            self._opening.join()


def _close_opened(opened: Future[BrokerConnection]) -> None:
    if opened.exception() is None:
        opened.result().close()
