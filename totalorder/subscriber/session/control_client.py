"""Sends one process's requests to the sequencer and matches the responses."""

from collections.abc import Callable
from contextlib import suppress

from totalorder.errors import USE_STANDBY, BrokerUnavailable, Fenced, Rejected, SubscriptionEnded
from totalorder.kafka.transport import Partition, Transport
from totalorder.sequencer.wire.control import (
    Answer,
    Ended,
    Grant,
    Rejection,
    Renew,
    Renewed,
    Repeated,
    Request,
    Withdraw,
    encode_request,
    refuses_as_unsigned,
)
from totalorder.sequencer.wire.names import DomainTopics
from totalorder.subscriber.options import Options
from totalorder.subscriber.session.resume.prediction import Prediction

GET_A_KEY = (
    "Get this id's control_key from the operator of `totalorder sequence`, or have the job started with your public "
    "key. Then restart the subscriber"
)
_ATTEMPTS = 5
"""The maximum number of attempts for a request while other processes keep changing the id's generation."""


class ControlClient:
    """The requests of one process of a subscriber id. `note` must receive every grants record, in log order.

    `wait` polls so that responses reach `note`, and raises on timeout.
    """

    def __init__(self, transport: Transport, options: Options, wait: Callable[[], None]) -> None:
        self._signer = options.signer()
        self._transport = transport
        self._id = options.id
        self._nonce = options.nonce
        self._wait = wait
        self._control = Partition(DomainTopics(domain=options.domain).control, 0)

        self.latest = 0
        """The newest generation of the id that any process holds or held."""
        self._held = 0
        """The newest generation that this process was granted."""
        self.vacant = True
        """Whether the id has no subscription apart from this process's open request: it never had one, or ended it."""
        self._links_g = 0
        """The g of the id's newest known change. Duplicates of older changes may still follow it."""
        self._lapsed = 0
        """The g at which the lease expired, or 0."""

        self._pending: tuple[int, int] | None = None
        """The generation and control offset of the open request. The offset is -1 while unknown."""
        self._request: Request | None = None
        """The request sent by `submit`, for which no caller waits."""
        self._outcome: Grant | Ended | Rejection | None = None
        self._passed = False
        """Whether the sequencer has responded to this control record or a later one, so that no outcome can follow."""

        self.answered = -1
        """The offset of the last control record that has a response."""
        self.is_offered = False
        """Whether the next `request` starts with the outcome of `offer`."""
        self.prediction: Prediction | None = None
        """The grant on which this process relies, until it comes."""

    def note(self, answer: Answer) -> None:
        """Update the id's generation and the open request from a response.

        Raises Fenced if another process renews a later grant, because that grant may have been compacted away.
        Compaction keeps an id's last grant record, which can be a stale duplicate from a replaced job.
        """
        self.answered = max(self.answered, answer.offset)
        if isinstance(answer, Renewed) and answer.id == self._id:
            self.latest = max(self.latest, answer.generation)
            if answer.nonce != self._nonce and answer.generation > self._held > 0:
                raise self.fenced(answer.generation)

        if self._pending is not None and self._pending[1] >= 0:
            self._passed |= answer.offset >= self._pending[1]
        if isinstance(answer, Grant | Ended | Rejection | Repeated) and answer.id == self._id:
            self.latest = max(self.latest, answer.generation)

        if self._outcome is None and self._is_our_response(answer):
            assert isinstance(answer, Grant | Ended | Rejection)
            self._outcome = answer

        if isinstance(answer, Grant | Ended) and answer.id == self._id and answer.g > self._links_g:
            self._links_g = answer.g
            self._note_link(answer)
        if self.prediction is not None:
            self._check_prediction(self.prediction, answer)

    def _check_prediction(self, prediction: Prediction, answer: Answer) -> None:
        """Raise unless the response is the predicted grant, or may come before it."""
        if isinstance(self._outcome, Grant):
            self.prediction = None
            return
        if isinstance(answer, Grant | Ended) and answer.id == self._id and not prediction.allows(answer):
            raise self.fenced(answer.generation)
        if not self.is_open:
            reason = self._outcome.reason if self._outcome is not None else "the grants topic has no response to it"
            raise Rejected(
                f"Subscriber id {self._id!r} has resumed without the job, but its request was not granted: {reason}",
                remedy=GET_A_KEY if refuses_as_unsigned(answer) else "Create a new Subscriber; nothing is lost",
            )

    def _note_link(self, answer: Grant | Ended) -> None:
        own = answer.nonce == self._nonce
        if own and isinstance(answer, Grant):
            self._held = answer.generation
        if own:
            self._lapsed = answer.g if isinstance(answer, Ended) and answer.reason == "expired" else 0
        if not (own and isinstance(answer, Grant)):
            self.vacant = isinstance(answer, Ended) and answer.reason == "unsubscribed"

    def _is_our_response(self, answer: Answer) -> bool:
        if self._pending is None:
            return False
        generation, offset = self._pending
        if isinstance(answer, Rejection):
            return answer.offset == offset
        return (
            isinstance(answer, Grant | Ended)
            and (answer.id, answer.nonce) == (self._id, self._nonce)
            and answer.generation == generation
        )

    def request(self, make: Callable[[int], Request]) -> int:
        """Send a request with the next generation until it takes effect, and return that generation.

        Raises Rejected with the sequencer's reason, Fenced if another process now holds the id, SubscriptionEnded if
        the lease has expired, and any error from `wait`.
        """
        assert self.prediction is None, "a request must wait for the predicted grant"
        self._finish()

        reason = "its lease expired before the grant was read"
        for _ in range(_ATTEMPTS):
            if not self.is_offered:
                self.offer(make, self.latest + 1)
            generation, outcome = self._await_offer()
            if isinstance(outcome, Rejection):
                reason = outcome.reason
                self._check_rejected(outcome, generation)
            elif outcome is None and self.latest > generation:
                raise self.fenced(self.latest)
            elif isinstance(outcome, Grant) or (outcome is not None and outcome.reason == "unsubscribed"):
                return generation
            # Otherwise compaction left only the expiry of that grant. No process holds it, so try again.
        raise Rejected(f"Too many takeovers of subscriber id {self._id!r}: {reason}", remedy=USE_STANDBY)

    def submit(self, make: Callable[[int], Request], timeout_s: float) -> None:
        """Send a request without waiting. `is_open` is true until the response arrives.

        Raises BrokerUnavailable. Sending again after that is safe: of two requests with the same generation, the first
        one written counts.
        """
        generation = self.latest + 1
        self._request = make(generation)
        self._outcome = None
        self._passed = False
        self._pending = (generation, -1)
        self._pending = generation, self._send(self._request, timeout_s)

    @property
    def is_open(self) -> bool:
        """Whether a written request is waiting for its response."""
        return self._pending is not None and self._pending[1] >= 0 and self._outcome is None and not self._passed

    @property
    def lapsed(self) -> bool:
        """Whether the lease has expired."""
        return self._lapsed > 0

    def check(self) -> None:
        """Raise Rejected if the sequencer rejected the request from `submit` for a permanent reason."""
        if isinstance(self._outcome, Rejection) and self._pending is not None and not self._lapsed:
            self._check_rejected(self._outcome, self._pending[0])

    def _finish(self) -> None:
        """Wait for the request from `submit`. A second request with the same generation would count as a duplicate."""
        if self._request is None or self._pending is None:
            return
        if self._outcome is None and self._pending[1] < 0:
            self._pending = self._pending[0], self._send(self._request)
        while self.is_open:
            self._wait()
        self._request = None

    def offer(self, make: Callable[[int], Request], generation: int) -> int:
        """Send one request and return its control offset. Continue with `request` or with `assume`."""
        request = make(generation)
        # A send that fails or is interrupted may still have written the request.
        self._outcome, self._passed, self._pending = None, False, (generation, -1)
        offset = self._send(request)
        self._pending = (generation, offset)
        self.is_offered = True
        return offset

    def _await_offer(self) -> tuple[int, Grant | Ended | Rejection | None]:
        """Return the request's generation and response, which is None if compaction removed it for a newer one."""
        assert self._pending is not None
        self.is_offered = False
        while self.is_open:
            self._wait()
        return self._pending[0], self._outcome

    def assume(self, prediction: Prediction) -> None:
        """Rely on the offered request being granted. `note` raises if it is not."""
        assert self.is_open, "only an unanswered request needs a prediction"
        self.prediction = prediction
        self.is_offered = False

    def _check_rejected(self, rejection: Rejection, generation: int) -> None:
        if self._lapsed:
            raise SubscriptionEnded(
                f"Lease expired: subscriber id {self._id!r} was not renewed in time, at g {self._lapsed}",
                remedy="Create a new Subscriber to resume. Call poll() more often, or increase lease_s",
            )
        if rejection.generation + 1 == generation:
            raise Rejected(
                f"the sequencer rejected the request of subscriber id {self._id!r}: {rejection.reason}",
                remedy=GET_A_KEY if refuses_as_unsigned(rejection) else "",
            )

    def fenced(self, generation: int) -> Fenced:
        """Return the error for a takeover of the id by another process with this generation."""
        return Fenced(
            f"another process took over subscriber id {self._id!r} with generation {generation}",
            remedy=USE_STANDBY,
        )

    def withdraw(self, timeout_s: float) -> None:
        """Withdraw the request of an exiting process. Otherwise an unused grant would last for a whole lease.

        If the id was already subscribed, that subscription and its pending events are unaffected.
        """
        if self._pending is None or isinstance(self._outcome, Rejection) or not self.vacant:
            return
        if self.latest > self._pending[0]:
            return
        request = Withdraw(id=self._id, generation=self._pending[0] + 1, nonce=self._nonce)
        with suppress(BrokerUnavailable):  # best effort: otherwise the lease will expire
            self._send(request, timeout_s)

    def replace_request(self, make: Callable[[int], Request], timeout_s: float) -> None:
        """Follow the request of an exiting process with another one, unless it has failed or was superseded."""
        if self._pending is None or isinstance(self._outcome, Rejection) or self.latest > self._pending[0]:
            return
        with suppress(BrokerUnavailable):
            self._send(make(self._pending[0] + 1), timeout_s)

    def renew(self, generation: int, timeout_s: float | None) -> int:
        """Send a lease renewal without waiting for the response. Returns its offset in the control topic."""
        request = Renew(id=self._id, generation=generation, nonce=self._nonce)
        return self._send(request, timeout_s)

    def probe(self, holder: Grant) -> int:
        """Renew a grant of any process, which disturbs nobody and needs a response. Returns the control offset."""
        return self._send(Renew(id=self._id, generation=holder.generation, nonce=holder.nonce))

    def _send(self, request: Request, timeout_s: float | None = None) -> int:
        """Send a request and return its offset in the control topic."""
        value = encode_request(request, self._signer)
        return self._transport.send(self._control, self._id.encode(), value, timeout_s=timeout_s)
