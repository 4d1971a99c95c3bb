"""Manages one process's subscription: its grant, topic changes, lease and end."""

import math
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from functools import partial

from totalorder.errors import BrokerUnavailable, SubscriptionEnded
from totalorder.kafka.transport import Partition, Transport
from totalorder.sequencer.wire.control import Answer, Grant, Renewed, Subscribe, Unsubscribe, refuses_as_unsigned
from totalorder.sequencer.wire.names import DomainTopics, is_live_nonce
from totalorder.subscriber.delivery.effects import Finished, Granted
from totalorder.subscriber.delivery.waits import Wait
from totalorder.subscriber.monitoring.reporter import Reporter
from totalorder.subscriber.options import Options
from totalorder.subscriber.session.control_client import GET_A_KEY, ControlClient
from totalorder.subscriber.session.deadline import TIMED_SEND_S
from totalorder.subscriber.session.resume.prediction import Prediction
from totalorder.subscriber.session.topic_selector import TopicSelector

_GRANT = Wait(kind="grant")
_UNSIGNED = "its lease renewal was rejected because it was not signed with a key that the sequencer accepts"


class SubscriptionManager:
    """Sends subscription requests and tracks their results.

    `note` must receive every grants record, in log order. `granted` and `finish` report the machine's progress. `wait`
    polls once; it takes what is awaited and a reason for the error, and raises on timeout.
    """

    def __init__(
        self, transport: Transport, options: Options, reporter: Reporter, wait: Callable[[Wait, str], None]
    ) -> None:
        self.finished: Finished | None = None
        self.generation = 0
        """This process's generation, or 0 before its first grant."""
        self.grant: Grant | None = None
        """This process's latest grant. While it is only predicted, this is the id's last one, with the same topics."""
        self.followed = 0
        """The generation that `follow` requested last."""

        self._patterns: dict[int, str | None] = {}
        """The pattern of each requested generation, until its grant is processed."""
        self.ending = False
        """Whether this process has ended the subscription."""
        self.renew_at = math.inf
        """When to renew the lease next; infinite while there is no lease."""
        self._renewal: int | None = None
        """The control offset of the last renewal. It identifies the response, since anyone could forge id and nonce."""
        self._is_unsigned = False
        """Whether the last renewal with a response was rejected as unsigned."""

        self._transport = transport
        self._options = options
        self._reporter = reporter
        self._nonce = options.nonce
        self._clock = options.clock
        self._names = DomainTopics(domain=options.domain)

        self._wait = partial(wait, _GRANT, "it did not respond to the request")
        self.requests = ControlClient(transport, options, self._wait)
        self._hurried = -1
        """The control offset of the last renewal from `hurry`."""
        self.selector = TopicSelector(
            transport,
            options.domain,
            clock=options.clock,
            wait=partial(wait, Wait(kind="cuts", topic=self._names.cuts)),
            trigger_batch=self._trigger_batch,
        )

    # --- requests -----------------------------------------------------------------------------------------------------

    def stamps_ends(self, count: int = 0, *, once: bool = False) -> dict[int, int]:
        """Return the end offsets of `count` stamps partitions, or by default of all, whose number a split may raise."""
        count = count or self._transport.partitions(self._names.stamps, once=once)
        partitions = [Partition(self._names.stamps, number) for number in range(count)]
        return {at.number: end for at, end in self._transport.end_offsets(partitions, once=once).items()}

    def subscribe(self, topics: tuple[str, ...], ends: dict[int, int]) -> int:
        """Subscribe, wait for the grant and return its generation."""
        return self.requests.request(self._request(topics, ends))

    def _request(
        self, topics: tuple[str, ...], ends: dict[int, int], *, follows: bool = False
    ) -> Callable[[int], Subscribe]:
        """Return a function that builds the request for a given generation."""

        def make(generation: int) -> Subscribe:
            self._patterns[generation] = self.selector.pattern
            self.followed = generation if follows else 0
            return Subscribe(
                id=self._options.id,
                generation=generation,
                nonce=self._nonce,
                topics=topics,
                lease_s=self._options.lease_s,
                stamps_ends=ends,
            )

        return make

    def pattern_of(self, generation: int) -> str | None:
        """Return the pattern with which a generation was requested, or else the current one."""
        return self._patterns.get(generation, self.selector.pattern)

    def change(self, topics: tuple[str, ...]) -> None:
        """Subscribe to another set and wait for the grant. Pending events of the old set are delivered first."""
        generation = self.subscribe(topics, self.stamps_ends())
        if self.generation != generation:
            # The subscription ended while the response was in flight, so no process would use the new grant.
            self.requests.withdraw(TIMED_SEND_S)
            raise self.ended()

    @property
    def has_open_request(self) -> bool:
        """Whether a background request is waiting for its response."""
        return self.requests.is_open

    def follow(self, is_awake: Callable[[], bool]) -> None:
        """Request topics that newly match the pattern, without waiting. With m = 1, delivery does not wait either.

        `is_awake` may contact Kafka, so it is called only if there is something to request.
        """
        if self.selector.pattern is None:
            return
        if self.grant is None or self.requests.is_open or self.requests.lapsed or self.is_over:
            return
        topics = self.selector.due(self.grant.topics)
        if topics is not None:
            self._begin(topics, is_awake, follows=True)

    def request_again(self, is_awake: Callable[[], bool]) -> None:
        """Request the last granted set again, without waiting. `is_awake` is as in `follow`."""
        assert self.grant is not None
        self._begin(self.grant.topics, is_awake)

    def _begin(self, topics: tuple[str, ...], is_awake: Callable[[], bool], *, follows: bool = False) -> None:
        self.requests.check()
        generation = self.requests.latest
        with suppress(BrokerUnavailable):  # poll enforces the outage timeout
            # is_awake reads responses. If one of them changes the subscription, `topics` may be out of date.
            if is_awake() and self.requests.latest == generation:
                ends = self.stamps_ends(once=True)
                self.requests.submit(self._request(topics, ends, follows=follows), TIMED_SEND_S)

    def _trigger_batch(self) -> None:
        """Trigger a sequencer batch by sending a renewal. Without a grant it is rejected, which is harmless."""
        self.requests.renew(self.generation or self.requests.latest + 1, None)

    def renew(self, now: float) -> None:
        """Renew the lease if it is due. After BrokerUnavailable, it is due again soon."""
        if now >= self.renew_at and self.finished is None:
            self.renew_at = now + min(self._options.lease_s / 3, TIMED_SEND_S)
            self._renewal = self.requests.renew(self.generation, TIMED_SEND_S)
            self._reporter.renewal_sent()
            self.renew_at = now + self._options.lease_s / 3

    def unsubscribe(self) -> None:
        """Unsubscribe and wait for the sequencer's response."""
        self.requests.request(
            lambda generation: Unsubscribe(id=self._options.id, generation=generation, nonce=self._nonce)
        )
        self.renew_at = math.inf

    def restore(self, topics: tuple[str, ...], lease_s: int, ends: dict[int, int]) -> None:
        """Request the topics that the id had before a failed start. See GrantHistory.forget_withdrawn."""
        make = self._request(topics, ends)
        self.requests.replace_request(lambda number: replace(make(number), lease_s=lease_s), TIMED_SEND_S)

    def started(self) -> None:
        """Mark the subscription as in use, so that withdrawing a later request does not discard its pending events."""
        self.requests.vacant = False

    def hurry(self) -> bool:
        """Request a batch now, and return whether such a request awaits its response.

        With trigger_ms="auto", the job assumes that live subscribers do not wait for stamps.
        """
        is_due = self.requests.answered >= self._hurried and not self.requests.is_open and not self.requests.lapsed
        if is_due and self.generation and not self.is_over and is_live_nonce(self._nonce):
            with suppress(BrokerUnavailable):  # the batch comes a little later
                self._hurried = self.requests.renew(self.generation, TIMED_SEND_S)
        return self.requests.answered < self._hurried

    # --- without the job ----------------------------------------------------------------------------------------------

    @property
    def is_predicted(self) -> bool:
        """Whether this process relies on a grant that has yet to come."""
        return self.requests.prediction is not None

    def offer(self, topics: tuple[str, ...], ends: dict[int, int], generation: int) -> int:
        """Request a generation without waiting, and return the request's control offset."""
        return self.requests.offer(self._request(topics, ends), generation)

    def await_response(self, timeout_s: float) -> bool:
        """Return whether the job responds to the open request in this time."""
        deadline = self._clock() + timeout_s
        while self.requests.is_open and self._clock() < deadline:
            self._wait()
        return not self.requests.is_open

    def assume(self, prediction: Prediction) -> None:
        """Continue as if the offered request had been granted."""
        self.requests.assume(prediction)
        self.generation = prediction.generation
        self.grant = prediction.base

    def is_takeover(self, offset: int, request: Subscribe) -> bool:
        """Return whether a request of this id has no response yet, and will be granted to another process."""
        if self.grant is None or self._options.control_key or (self.has_open_request and not self.is_predicted):
            return False
        is_next = offset > self.requests.answered and request.generation == self.generation + 1
        return is_next and request.nonce != self._nonce and set(request.topics) == set(self.grant.topics)

    def await_job(self, holder: Grant) -> None:
        """Wait until the job responds. An unanswered `subscribe` would stop live delivery to the id's holder."""
        offset = self.requests.probe(holder)
        while self.requests.answered < offset:
            self._wait()

    # --- responses ----------------------------------------------------------------------------------------------------

    def note(self, answer: Answer) -> None:
        """Process the next grants record."""
        self.requests.note(answer)
        self.selector.note(answer)
        # A nonce is not secret: another tenant may use it with its own id.
        is_own = (answer.id, answer.nonce) == (self._options.id, self._nonce)
        if isinstance(answer, Renewed) and is_own:
            self._is_unsigned = False
            self._reporter.renewal_done()
        elif answer.offset == self._renewal and refuses_as_unsigned(answer):
            self._is_unsigned = True
            self._reporter.refused(f"{_UNSIGNED}. {GET_A_KEY}")
        if isinstance(answer, Grant) and is_own and (self.grant is None or answer.g > self.grant.g):
            self.grant = answer

    def granted(self, granted: Granted) -> None:
        """Record that the machine has processed a grant of this process."""
        assert self.grant is not None, "a grant must be noted before the machine processes it"
        self._reporter.granted(granted.g, self.grant.topics, granted.generation, first=not self.generation)
        if self.generation or self._options.start == "saved":
            self.selector.log_joined(self.grant, granted.covered)
        self._patterns.pop(granted.generation, None)
        self.generation = granted.generation
        if granted.lease_s:
            self.renew_at = self._clock() + granted.lease_s / 3

    def finish(self, finished: Finished) -> None:
        """Record that the machine has reached the end of the subscription."""
        self.finished = finished
        self.renew_at = math.inf

    @property
    def is_over(self) -> bool:
        """Whether no more requests can be sent. Events may still be pending."""
        return self.ending or self.finished is not None

    def ended(self) -> SubscriptionEnded:
        """Return the error that explains why the subscription ended."""
        at = f" at g {self.finished.g}" if self.finished is not None else ""
        if self.ending:
            how = "was unsubscribed by this process"
            remedy = "Create a new Subscriber to subscribe again"
        elif self.finished is not None and self.finished.reason == "expired" and self._is_unsigned:
            how = f"expired{at}: {_UNSIGNED}"
            remedy = GET_A_KEY
        elif self.finished is not None and self.finished.reason == "expired":
            how = f"expired{at}: its lease of {self._options.lease_s} s was not renewed in time"
            remedy = "Create a new Subscriber to resume. Call poll() more often, or increase lease_s"
        else:
            how = f"was unsubscribed{at} by another process"
            remedy = "Create a new Subscriber to subscribe again"

        return SubscriptionEnded(
            f"Subscription ended: id {self._options.id!r} in domain {self._options.domain!r} {how}", remedy=remedy
        )
