"""The active process's side of a forwarded `sync`."""

import threading
import time
from collections.abc import Callable
from contextlib import closing
from dataclasses import dataclass, replace
from queue import SimpleQueue
from typing import Protocol

from totalorder.errors import Error
from totalorder.subscriber.monitoring.reporter import LOG
from totalorder.subscriber.standby.channel import Receiver, Sender
from totalorder.subscriber.standby.election import Candidate
from totalorder.subscriber.standby.messages import MAX_TEXT_CHARS, REPEAT_S, Committed, Message
from totalorder.subscriber.sync.tracker import CHECK_S, Reason


class Call(Protocol):
    """What a request waits for, such as a SyncCall."""

    def is_done(self) -> bool: ...
    def reason(self) -> Reason: ...
    def close(self) -> None: ...


OpenCall = Callable[[Callable[[], object]], Call]
"""Starts a `sync` without a timeout. Its argument is the call's `wake`."""
GetCommitted = Callable[[], Committed]
ReadRow = Callable[[], str]
MAX_ROUNDS = 32
"""Beyond this, a new round replaces the newest one. That delays a response, but never sends it early."""
_WARN_S = 30.0


@dataclass(frozen=True, kw_only=True)
class _Round:
    """A call, and each standby's last request that was read before the call began."""

    call: Call
    requests: dict[str, Message]
    began_at: float


class Rounds:
    """Decides which responses are due. `nonce` identifies this process. Not thread-safe.

    An export gives `committed`, which is called after a round is done. So is `read_row`, for a standby that has yet
    to verify that it shares this process's database.
    """

    def __init__(
        self,
        nonce: str,
        open_call: Callable[[], Call],
        committed: GetCommitted | None = None,
        read_row: ReadRow | None = None,
    ) -> None:
        self._read_row = read_row
        self._committed = committed
        self._nonce = nonce
        self._open_call = open_call
        self.pending: list[_Round] = []
        self._reported_at: dict[str, float] = {}

    def step(self, requests: list[Message], now: float) -> list[Message]:
        """Start a round for any new requests, and return the responses to write."""
        new = {request.standby: request for request in requests}
        try:
            if new:
                replaced = self._remove(slice(MAX_ROUNDS - 1, None))
                self.pending.append(_Round(call=self._open_call(), requests=replaced | new, began_at=now))
            done = max((count for count, each in enumerate(self.pending, 1) if each.call.is_done()), default=0)
        except Error as error:
            self.close()
            return self._reports(new, Reason(f"an error to be resolved: {error.what}", error.remedy), now)

        if done:  # a round also covers the requests of all earlier ones
            committed = None if self._committed is None else self._committed()
            covered = self._remove(slice(done)).values()
            is_verified = all(each.verified in (None, self._nonce) for each in covered)
            row = None if is_verified or self._read_row is None else self._read_row()
            return [replace(each, kind="done", active=self._nonce, committed=committed, row=row) for each in covered]
        if new and now - self.pending[0].began_at >= REPEAT_S / 2:
            return self._reports(new, self.pending[0].call.reason(), now)
        return []

    def close(self) -> None:
        """End all rounds. A standby that still waits repeats its request."""
        self._remove(slice(None))

    def _remove(self, rounds: slice) -> dict[str, Message]:
        requests: dict[str, Message] = {}
        for each in self.pending[rounds]:
            each.call.close()
            requests |= each.requests
        del self.pending[rounds]
        return requests

    def _reports(self, requests: dict[str, Message], reason: Reason, now: float) -> list[Message]:
        recent = {standby: at for standby, at in self._reported_at.items() if now - at < REPEAT_S / 2}
        self._reported_at = dict.fromkeys(requests, now) | recent

        what, remedy = (part[:MAX_TEXT_CHARS] for part in reason)
        due = (request for standby, request in requests.items() if standby not in recent)
        return [replace(request, kind="pending", active=self._nonce, what=what, remedy=remedy) for request in due]


class Responder:
    """Reads requests in one thread and responds in another, so that a response never waits for a fetch."""

    def __init__(
        self,
        receiver: Receiver,
        sender: Sender,
        me: Candidate,
        open_call: OpenCall,
        committed: GetCommitted | None = None,
        read_row: ReadRow | None = None,
    ) -> None:
        self._digest = me.digest
        self._requests: SimpleQueue[Message] = SimpleQueue()
        self._changed = threading.Event()
        self._closed = threading.Event()
        self._rounds = Rounds(me.nonce, lambda: open_call(self._changed.set), committed, read_row)
        self._warn_at = 0.0
        threading.Thread(target=self._read, args=[receiver], name="totalorder-standby-requests", daemon=True).start()
        threading.Thread(target=self._write, args=[sender], name="totalorder-standby-responses", daemon=True).start()

    @property
    def is_busy(self) -> bool:
        """Whether a request awaits its response. Safe in any thread."""
        return bool(self._rounds.pending)

    def close(self) -> None:
        """End the threads. They close their connections after their current requests."""
        self._closed.set()
        self._changed.set()

    def _read(self, receiver: Receiver) -> None:
        with closing(receiver):
            while not self._closed.is_set():
                try:
                    for message in receiver.receive():
                        if message.kind == "request" and message.digest == self._digest:
                            self._requests.put(message)
                            self._changed.set()
                except Error as error:
                    self._back_off(error)

    def _write(self, sender: Sender) -> None:
        with closing(sender), closing(self._rounds):
            while True:
                self._changed.wait(CHECK_S if self._rounds.pending else None)
                self._changed.clear()
                if self._closed.is_set():
                    return

                requests = [self._requests.get() for _ in range(self._requests.qsize())]
                try:
                    if responses := self._rounds.step(requests, time.monotonic()):
                        sender.send(responses)
                except Error as error:
                    self._back_off(error)

    def _back_off(self, error: Error) -> None:
        if not self._closed.wait(REPEAT_S) and time.monotonic() >= self._warn_at:
            self._warn_at = time.monotonic() + _WARN_S
            LOG.warning("the active process cannot respond to sync() of other processes, and retries: %s", error)
