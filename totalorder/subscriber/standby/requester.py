"""The side of a forwarded `sync` that writes the requests: a standby, or a service that reads an export's topic."""

import math
import secrets
import threading
import time
from abc import ABC, abstractmethod
from collections.abc import Callable
from contextlib import closing
from dataclasses import dataclass

from totalorder.errors import Error
from totalorder.subscriber.standby.channel import Receiver, Sender
from totalorder.subscriber.standby.messages import REPEAT_S, Message
from totalorder.subscriber.sync.tracker import Reason

Connect = Callable[[], tuple[Receiver, Sender]]
_SPACING_S = 0.01
"""The least time between two requests. It bounds the records that a starting process must read."""
_REASON_S = 8.0
"""How long a reason for waiting stays valid. A write to an unreachable broker fails within this time."""


@dataclass(eq=False, slots=True)
class Waiter:
    """One call. `wake` is called in another thread once it has its `response`."""

    number: int
    """The first request that is written after the call began."""
    wake: Callable[[], object]
    response: Message | None = None


class Requester(ABC):
    """Writes requests in one thread and reads responses in another, only while calls wait. Any thread may use it.

    `peer` names the process that responds. `silence` is the reason for waiting while it does not.
    """

    def __init__(self, peer: str, silence: Reason) -> None:
        self._peer = peer
        self._silence = silence
        self._name = secrets.token_hex(8)
        self._digest = ""
        self._verified: str | None = None
        """In a standby, the nonce of the active process that is known to write to its database, or empty."""

        self._changed = threading.Condition()
        """It protects the fields from here to `_skip_to`."""
        self._waiters: set[Waiter] = set()
        self._is_closed = False

        self._sent = self._written = 0
        """The numbers of the last request that was begun, and of the last that Kafka has acknowledged."""
        self._sent_at = -math.inf
        self._skip_to: int | None = None
        """An offset before which no awaited response lies, until the reading thread has taken it."""
        self._noted = silence, -math.inf
        """The last reason for waiting, and until when it is valid."""

    def _start(self, connect: Connect, digest: str) -> None:
        """Start the threads. They connect for the first call."""
        self._digest = digest
        threading.Thread(target=self._write, args=[connect], name="totalorder-standby-sync", daemon=True).start()

    @abstractmethod
    def _accepts(self, response: Message) -> bool:
        """Return whether a `done` ends the calls that it covers. The reading thread calls it."""

    def open(self, wake: Callable[[], object]) -> Waiter:
        """Start to wait for the response to a request which is written from now on."""
        with self._changed:
            waiter = Waiter(self._sent + 1, wake)
            self._waiters.add(waiter)
            self._changed.notify_all()
        return waiter

    def drop(self, waiter: Waiter) -> None:
        """Stop waiting."""
        with self._changed:
            self._waiters.discard(waiter)

    def close(self) -> None:
        """End the threads. They close their connections after their current requests."""
        with self._changed:
            self._is_closed = True
            self._changed.notify_all()

    def reason(self) -> Reason:
        """Return what the calls wait for."""
        reason, until = self._noted
        return reason if time.monotonic() < until else self._silence

    def _note(self, reason: Reason, valid_s: float = _REASON_S) -> None:
        self._noted = reason, time.monotonic() + valid_s

    def _back_off(self, error: Error) -> None:
        self._note(Reason(f"an error to be resolved: {error.what}", error.remedy))
        time.sleep(REPEAT_S)

    @property
    def _awaits_response(self) -> bool:
        return any(waiter.number <= self._written for waiter in self._waiters)

    # --- the writing thread -------------------------------------------------------------------------------------------

    def _write(self, connect: Connect) -> None:
        if (clients := self._connected(connect)) is None:
            return
        receiver, sender = clients
        threading.Thread(target=self._read, args=[receiver], name="totalorder-standby-done", daemon=True).start()

        with closing(sender):
            while self._await_due():
                try:
                    self._request(sender)
                except Error as error:
                    self._back_off(error)

    def _connected(self, connect: Connect) -> tuple[Receiver, Sender] | None:
        while self._await_due():
            try:
                return connect()
            except Error as error:
                self._back_off(error)
        return None

    def _await_due(self) -> bool:
        """Wait until a request is due. Returns False after `close`."""
        with self._changed:
            while not self._is_closed:
                has_new_calls = any(waiter.number > self._sent for waiter in self._waiters)
                left_s = self._sent_at + (_SPACING_S if has_new_calls else REPEAT_S) - time.monotonic()
                if self._waiters and left_s <= 0:
                    return True
                self._changed.wait(left_s if self._waiters else None)
        return False

    def _request(self, sender: Sender) -> None:
        with self._changed:
            self._sent += 1
            self._sent_at = time.monotonic()
        request = Message(
            kind="request", standby=self._name, number=self._sent, digest=self._digest, verified=self._verified
        )
        end = sender.send([request])

        with self._changed:
            if not self._awaits_response:
                self._skip_to = end  # no earlier record can be its response
            self._written = self._sent
            self._changed.notify_all()

    # --- the reading thread -------------------------------------------------------------------------------------------

    def _read(self, receiver: Receiver) -> None:
        with closing(receiver):
            while True:
                with self._changed:
                    self._changed.wait_for(lambda: self._awaits_response or self._is_closed)
                    if self._is_closed:
                        return
                    skip_to = self._skip_to
                    self._skip_to = None

                if skip_to is not None:
                    receiver.offset = skip_to
                try:
                    for message in receiver.receive():
                        self._take(message)
                except Error as error:
                    self._back_off(error)

    def _take(self, message: Message) -> None:
        if message.standby != self._name:
            return
        if message.kind == "pending":
            self._note(Reason(f"{self._peer}, which waits for {message.what}", message.remedy))
        elif message.kind == "done" and self._accepts(message):
            self._finish(message)

    def _finish(self, response: Message) -> None:
        self._note(self._silence, 0.0)
        with self._changed:
            done = {waiter for waiter in self._waiters if waiter.number <= response.number}
            self._waiters -= done
        for waiter in done:
            waiter.response = response
            waiter.wake()
