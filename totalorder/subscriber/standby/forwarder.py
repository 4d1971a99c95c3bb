"""A standby's side of `sync`: it forwards the calls to the active process."""

import math
import secrets
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from contextvars import ContextVar
from dataclasses import dataclass

from totalorder.errors import Error, StoreUnavailable, SubscriptionEnded
from totalorder.kafka.transport import Partition
from totalorder.sequencer.wire.names import FEDERATION_PREFIX
from totalorder.subscriber.options import Options
from totalorder.subscriber.positions.store import Holder, PositionStore
from totalorder.subscriber.standby.channel import Receiver, Sender
from totalorder.subscriber.standby.election import SILENCE_S
from totalorder.subscriber.standby.messages import REPEAT_S, Message
from totalorder.subscriber.sync.call import SyncCall
from totalorder.subscriber.sync.tracker import CHECK_S, Reason
from totalorder.subscriber.validation import check_seconds

_SPACING_S = 0.01
"""The least time between two requests. It bounds the records that a starting process must read."""
_REASON_S = 8.0
"""How long a reason for waiting stays valid. A write to an unreachable broker fails within this time."""
_NOT_STARTED = Reason(
    "this standby to connect to its domain",
    "Check that another task is in `async with` or start(), and that the brokers and `totalorder sequence` are running",
)
_NO_RESPONSE = Reason(
    "a response from the active process of this id",
    f"If that process has died, a standby takes over after {SILENCE_S:g} s, which needs the database and, unless it "
    "is live, `totalorder sequence`. Use a longer timeout, and check that all processes run the same release",
)
_waiting: ContextVar["Forwarder | None"] = ContextVar("waiting", default=None)


def is_database(store: object) -> bool:
    """Return whether a position store is in a database, where a standby can read the effects of the active process."""
    from totalorder.subscriber.positions.kafka import KafkaPositions  # importing the library must not import a client

    return isinstance(store, PositionStore) and not isinstance(store, KafkaPositions)


def start_forwarding(options: Options, partition: Partition, digest: str) -> None:
    """Start the Forwarder in whose `waiting` block the caller is, if there is one."""
    if (forwarder := _waiting.get()) is not None:
        forwarder.start(options, partition, digest)


@dataclass(eq=False, slots=True)
class _Waiter:
    number: int
    """The first request that is written after the call began."""
    wake: Callable[[], object]
    is_done: bool = False


class Forwarder:
    """Writes requests and reads responses in a thread, only while calls wait. Any thread may use it."""

    def __init__(self) -> None:
        self._name = secrets.token_hex(8)
        self._digest = ""
        self._changed = threading.Condition()
        self._waiters: set[_Waiter] = set()
        self._is_closed = False
        self._sent = 0
        self._sent_at = -math.inf
        self._reason = _NOT_STARTED
        self._reason_until = math.inf
        self._verified = ""
        """The nonce of the last active process that was found in this process's database."""
        self._readiness: _Waiter | None = None
        self.has_succeeded = False

    @contextmanager
    def waiting(self) -> Iterator[None]:
        """Forward calls while a Subscriber's constructor runs in this block."""
        token = _waiting.set(self)
        try:
            yield
        finally:
            _waiting.reset(token)
            with self._changed:
                self._is_closed = True
                self._changed.notify()

    def start(self, options: Options, partition: Partition, digest: str) -> None:
        """Start the thread, unless an earlier turn has. `digest` is that of this process's Candidate."""
        if self._digest:
            return
        self._options = options
        self._digest = digest
        self._reason_until = -math.inf
        clients = Receiver(options, partition), Sender(options, partition)
        threading.Thread(target=self._serve, args=clients, name="totalorder-standby-sync", daemon=True).start()

    def open(self, wake: Callable[[], object]) -> _Waiter:
        """Start to wait for the response to a request which is written from now on."""
        with self._changed:
            waiter = _Waiter(self._sent + 1, wake)
            self._waiters.add(waiter)
            self._changed.notify()
        return waiter

    def drop(self, waiter: _Waiter) -> None:
        """Stop waiting."""
        with self._changed:
            self._waiters.discard(waiter)

    @property
    def has_caught_up(self) -> bool:
        """Whether any call has succeeded. The first access starts one without a timeout."""
        if self._readiness is None:
            self._readiness = self.open(lambda: None)
        return self.has_succeeded

    def reason(self) -> Reason:
        """Return what the calls wait for."""
        return self._reason if time.monotonic() < self._reason_until else _NO_RESPONSE

    # --- the thread ---------------------------------------------------------------------------------------------------

    def _serve(self, receiver: Receiver, sender: Sender) -> None:
        with closing(receiver), closing(sender):
            while True:
                with self._changed:
                    self._changed.wait_for(lambda: self._waiters or self._is_closed)
                    if self._is_closed:
                        return
                    is_in_flight = any(waiter.number <= self._sent for waiter in self._waiters)
                try:
                    self._exchange(receiver, sender, is_in_flight=is_in_flight)
                except Error as error:
                    self._note(Reason(f"an error to be resolved: {error.what}", error.remedy))
                    time.sleep(REPEAT_S)

    def _exchange(self, receiver: Receiver, sender: Sender, *, is_in_flight: bool) -> None:
        if not is_in_flight:
            time.sleep(max(0.0, self._sent_at + _SPACING_S - time.monotonic()))
            receiver.offset = sender.send([self._next_request()])  # no earlier record can be its response
        elif self._is_request_due():
            sender.send([self._next_request()])

        for message in receiver.receive():
            if message.standby != self._name:
                continue
            if message.kind == "pending":
                self._note(Reason(f"the active process, which waits for {message.what}", message.remedy))
            elif message.kind == "done" and self._shares_database(message.active):
                self._finish(message.number)

    def _is_request_due(self) -> bool:
        with self._changed:
            has_new_calls = any(waiter.number > self._sent for waiter in self._waiters)
        return time.monotonic() >= self._sent_at + (_SPACING_S if has_new_calls else REPEAT_S)

    def _next_request(self) -> Message:
        self._sent_at = time.monotonic()
        with self._changed:
            self._sent += 1
        return Message(kind="request", standby=self._name, number=self._sent, digest=self._digest)

    def _shares_database(self, active: str) -> bool:
        """Return whether the id's row names a process. Its commits to another database would not be visible here."""
        if self._verified and active == self._verified:
            return True

        options = self._options
        assert options.positions is not None, "only a standby with a database forwards its calls"
        order = options.domain if options.federation is None else FEDERATION_PREFIX + options.federation.name
        try:
            row = options.positions.read(Holder(id=options.id, domain=order, generation=0, nonce=""))
        except StoreUnavailable as error:
            remedy = "Check that it is available, and that the active process does not use another database"
            self._note(Reason(f"its database: {error.what}", remedy))
            return False
        if row is None or row.nonce != active:
            what = f"an active process that uses {options.positions}"
            self._note(Reason(what, "Give all processes of this id the same database"))
            return False
        self._verified = active
        return True

    def _finish(self, number: int) -> None:
        self.has_succeeded = True
        self._reason_until = -math.inf
        with self._changed:
            done = {waiter for waiter in self._waiters if waiter.number <= number}
            self._waiters -= done
        for waiter in done:
            waiter.is_done = True
            waiter.wake()

    def _note(self, reason: Reason) -> None:
        self._reason = reason
        self._reason_until = time.monotonic() + _REASON_S


class ForwardedCall:
    """A standby's SyncCall. `open_own` returns None until this process is active, and then the call that takes over."""

    def __init__(
        self,
        forwarder: Forwarder,
        timeout_s: float,
        wake: Callable[[], object],
        open_own: Callable[[], SyncCall | None],
    ) -> None:
        check_seconds("timeout_s", timeout_s)
        self._forwarder = forwarder
        self._timeout_s = timeout_s
        self._deadline = time.monotonic() + timeout_s
        self._open_own = open_own
        self._own: SyncCall | None = None
        self._waiter = forwarder.open(wake)

    def close(self) -> None:
        """See SyncCall."""
        self._forwarder.drop(self._waiter)
        if self._own is not None:
            self._own.close()

    def is_done(self, *, is_stopped: bool) -> bool:
        """See SyncCall."""
        if is_stopped:
            raise SubscriptionEnded("sync() cannot finish: the standby was stopped, was closed or failed to start")
        if self._waiter.is_done:
            return True
        self._own = self._own or self._open_own()
        return self._own is not None and self._own.is_done()

    def pause_s(self) -> float:
        """See SyncCall."""
        if (left_s := self._deadline - time.monotonic()) <= 0:
            raise (self._own or self._forwarder).reason().timed_out("sync()", self._timeout_s)
        return min(left_s, CHECK_S)
