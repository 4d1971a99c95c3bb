"""A standby's side of `sync`: it forwards the calls to the active process."""

import math
import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from contextvars import ContextVar

from totalorder.errors import SettingsError, StoreUnavailable, SubscriptionEnded
from totalorder.kafka.transport import Partition
from totalorder.subscriber.options import Options
from totalorder.subscriber.positions.store import PositionStore
from totalorder.subscriber.standby.channel import Receiver, Sender
from totalorder.subscriber.standby.election import SILENCE_S
from totalorder.subscriber.standby.messages import Message
from totalorder.subscriber.standby.requester import Requester, Waiter
from totalorder.subscriber.standby.same_database import Evidence, Verdict, read_row
from totalorder.subscriber.sync.call import SyncCall
from totalorder.subscriber.sync.tracker import CHECK_S, Reason
from totalorder.subscriber.validation import check_seconds

_NOT_STARTED = Reason(
    "this standby to connect to its domain",
    "Check that another task is in `async with` or start(), and that the brokers and `totalorder sequence` are running",
)
_NO_RESPONSE = Reason(
    "a response from the active process of this id",
    f"If that process has died, a standby takes over after {SILENCE_S:g} s, which needs the database and, unless it "
    "is live, `totalorder sequence`. Use a longer timeout, and check that all processes run the same release",
)
_VERIFY_S = 1.0
_waiting: ContextVar["Forwarder | None"] = ContextVar("waiting", default=None)


class OtherDatabase(SettingsError):
    """A standby would never see the effects of the active process."""


def is_database(store: object) -> bool:
    """Return whether a position store is in a database, where a standby can read the effects of the active process."""
    from totalorder.subscriber.positions.kafka import KafkaPositions  # importing the library must not import a client

    return isinstance(store, PositionStore) and not isinstance(store, KafkaPositions)


def start_forwarding(options: Options, partition: Partition, digest: str) -> None:
    """Start the Forwarder in whose `waiting` block the caller is, if there is one."""
    if (forwarder := _waiting.get()) is not None:
        forwarder.start(options, partition, digest)


def check_forwarding() -> None:
    """Raise OtherDatabase if the Forwarder in whose `waiting` block the caller is has found that."""
    if (forwarder := _waiting.get()) is not None:
        forwarder.check()


class Forwarder(Requester):
    """Forwards a standby's calls. Any thread may use it."""

    def __init__(self) -> None:
        super().__init__("the active process", _NO_RESPONSE)
        self._note(_NOT_STARTED, math.inf)
        self._verified = ""
        self._evidence = Evidence()
        self._is_refused = False
        self._readiness: Waiter | None = None
        self.has_succeeded = False

    @contextmanager
    def waiting(self) -> Iterator[None]:
        """Forward calls while a Subscriber's constructor runs in this block."""
        with closing(self), _waiting.set(self):
            yield

    def start(self, options: Options, partition: Partition, digest: str) -> None:
        """Start the threads, unless an earlier turn has. `digest` is that of this process's Candidate."""
        if self._digest:
            return
        self._options = options
        self._note(_NO_RESPONSE, 0.0)
        self._start(lambda: (Receiver(options, partition), Sender(options, partition)), digest)

    @property
    def has_caught_up(self) -> bool:
        """Whether any call has succeeded. The first access starts one without a timeout."""
        if self._readiness is None:
            self._readiness = self.open(lambda: None)
        return self.has_succeeded

    def verify(self) -> None:
        """Start a call that nobody waits for, unless there was a recent one. `check` raises its refusal."""
        if not self._waiters and time.monotonic() - self._sent_at > _VERIFY_S:
            self.open(lambda: None)

    def check(self) -> None:
        """Raise OtherDatabase if the active process is known to write to another database."""
        if self._is_refused:
            raise OtherDatabase(
                f"The active process of {self._options.id!r} uses another database. This standby's is a copy or a "
                "different one, and never gets that process's changes",
                remedy="Give all processes of this id the same database. For a replica on a copy, use a new id and "
                f'initial="stored:{self._options.id}"',
            )

    def _accepts(self, response: Message) -> bool:
        if not self._shares_database(response):
            return False
        self.has_succeeded = True
        return True

    def _shares_database(self, response: Message) -> bool:
        """Return whether this process can read what the responding one has committed."""
        if self._verified and response.active == self._verified:
            return True
        self._verified = ""

        try:
            row = read_row(self._options)
        except StoreUnavailable as error:
            remedy = "Check that it is available, and that the active process does not use another database"
            self._note(Reason(f"its database: {error.what}", remedy))
            return False

        verdict = self._evidence.judge(response, row, sent=self._sent)
        if verdict is Verdict.SHARED:
            self._verified = response.active
        elif verdict is Verdict.OTHER:
            self._is_refused = True
        elif verdict is Verdict.UNKNOWN:
            what = f"an active process that uses {self._options.positions}"
            self._note(Reason(what, "Give all processes of this id the same database"))
        return verdict in (Verdict.SHARED, Verdict.CURRENT)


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
        self._forwarder.check()
        if is_stopped:
            raise SubscriptionEnded("sync() cannot finish: the standby was stopped, was closed or failed to start")
        if self._waiter.response is not None:
            return True
        self._own = self._own or self._open_own()
        return self._own is not None and self._own.is_done()

    def pause_s(self) -> float:
        """See SyncCall."""
        if (left_s := self._deadline - time.monotonic()) <= 0:
            raise (self._own or self._forwarder).reason().timed_out("sync()", self._timeout_s)
        return min(left_s, CHECK_S)
