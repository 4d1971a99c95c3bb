"""The subscription of one process, from its first request to its end: what it is granted, its changes, its lease."""

import math
from collections.abc import Callable
from contextlib import suppress
from functools import partial

from totalorder.errors import BrokerUnavailable, Fenced, SubscriptionEnded
from totalorder.kafka.transport import Partition, Transport
from totalorder.sequencer.wire.control import Answer, Grant, Renewed, Subscribe, Unsubscribe, refuses_as_unsigned
from totalorder.sequencer.wire.names import DomainTopics
from totalorder.subscriber.delivery.effects import Finished, Granted
from totalorder.subscriber.delivery.waits import Wait
from totalorder.subscriber.monitoring.reporter import Reporter
from totalorder.subscriber.session.control_client import GET_A_KEY, ControlClient
from totalorder.subscriber.session.deadline import TIMED_SEND_S
from totalorder.subscriber.session.settings import SessionSettings
from totalorder.subscriber.session.topic_selector import TopicSelector

_GRANT = Wait(kind="grant")
_UNSIGNED = "the renewal of its lease was refused as not signed with a key that the sequencer has"


class SubscriptionManager:
    """`note` must see all answers on grants, in the log's order; `granted` and `finish` tell how far delivery is.

    `wait` lets records come; it is told for what and why, and raises when it has waited long enough.
    """

    def __init__(
        self,
        transport: Transport,
        settings: SessionSettings,
        reporter: Reporter,
        *,
        nonce: str,
        clock: Callable[[], float],
        wait: Callable[[Wait, str], None],
    ) -> None:
        self.finished: Finished | None = None
        self.generation = 0
        """Of this process, 0 before its first grant."""
        self.grant: Grant | None = None
        """The last one of this process."""
        self.ending = False
        """Whether this process has ended the subscription."""
        self.renew_at = math.inf
        """When the lease is renewed next; never, while there is none."""
        self._renewal: int | None = None
        """Where the last renewal stands on control: id and nonce anybody could write there."""
        self._is_unsigned = False
        """Whether the last one that was answered was refused as not signed."""
        self._transport, self._settings, self._reporter = transport, settings, reporter
        self._nonce, self._clock, self._names = nonce, clock, DomainTopics(domain=settings.domain)
        self._requests = ControlClient(
            transport,
            id=settings.id,
            domain=settings.domain,
            nonce=nonce,
            wait=partial(wait, _GRANT, "it did not answer the request"),
            signer=settings.signer(),
        )
        self.selector = TopicSelector(
            transport,
            settings.domain,
            clock=clock,
            wait=partial(wait, Wait(kind="cuts", topic=self._names.cuts)),
            stir=self._stir,
        )

    # --- what is asked ------------------------------------------------------------------------------------------------

    def stamps_ends(self, count: int = 0, *, once: bool = False) -> dict[int, int]:
        """Of so many partitions, or of those that there are by now: they may have been split."""
        count = count or self._transport.partitions(self._names.stamps, once=once)
        partitions = [Partition(self._names.stamps, number) for number in range(count)]
        return {at.number: end for at, end in self._transport.end_offsets(partitions, once=once).items()}

    def subscribe(self, topics: tuple[str, ...], ends: dict[int, int]) -> int:
        """Returns the generation that was granted."""
        return self._requests.ask(self._request(topics, ends))

    def _request(self, topics: tuple[str, ...], ends: dict[int, int]) -> Callable[[int], Subscribe]:
        """By its generation."""
        return lambda generation: Subscribe(
            id=self._settings.id,
            generation=generation,
            nonce=self._nonce,
            topics=topics,
            lease_s=self._settings.lease_s,
            stamps_ends=ends,
        )

    def change(self, topics: tuple[str, ...]) -> None:
        """Re-subscribes with another set; returns once it is granted. What the old set is owed comes first."""
        generation = self.subscribe(topics, self.stamps_ends())
        if self.generation != generation:
            # It came to its end while the answer was under way: nobody would hold what was granted.
            self.withdraw()
            raise self.ended()

    @property
    def is_asking(self) -> bool:
        """Whether a request that nobody waits for has no answer yet."""
        return self._requests.is_open

    def follow(self, is_awake: Callable[[], bool]) -> None:
        """Asks for topics that have come to a pattern, and does not wait: they join at their place in the order.

        `is_awake` may ask Kafka, so it is called only when there is something to ask for.
        """
        if self.selector.pattern is None:
            return
        if self.grant is None or self._requests.is_open or self._requests.lapsed or self.is_over:
            return
        topics = self.selector.due(self.grant.topics)
        if topics is not None:
            self._begin(topics, is_awake)

    def ask_again(self, is_awake: Callable[[], bool]) -> None:
        """Asks for the set that was granted last, and does not wait; else as `follow`."""
        assert self.grant is not None
        self._begin(self.grant.topics, is_awake)

    def _begin(self, topics: tuple[str, ...], is_awake: Callable[[], bool]) -> None:
        self._requests.check()
        generation = self._requests.latest
        with suppress(BrokerUnavailable):  # how long an outage is borne, poll decides
            # That look reads answers: behind a change that it brings, these topics may not be the ones to ask for.
            if is_awake() and self._requests.latest == generation:
                ends = self.stamps_ends(once=True)
                self._requests.begin(self._request(topics, ends), TIMED_SEND_S)

    def _stir(self) -> None:
        """Has the sequencer make a batch: a process that holds nothing yet is refused, which changes nothing."""
        self._requests.renew(self.generation or self._requests.latest + 1, None)

    def renew(self, now: float) -> None:
        """Asks for a longer lease when it is time; behind BrokerUnavailable that is soon again."""
        if now >= self.renew_at and self.finished is None:
            self.renew_at = now + min(self._settings.lease_s / 3, TIMED_SEND_S)
            self._renewal = self._requests.renew(self.generation, TIMED_SEND_S)
            self._reporter.asked()
            self.renew_at = now + self._settings.lease_s / 3

    def unsubscribe(self) -> None:
        """Returns once the sequencer has ended it."""
        self._requests.ask(
            lambda generation: Unsubscribe(id=self._settings.id, generation=generation, nonce=self._nonce)
        )
        self.renew_at = math.inf

    def withdraw(self) -> None:
        """See Requests."""
        self._requests.withdraw(TIMED_SEND_S)

    def started(self) -> None:
        """The application has the subscription from here on: what it is owed is not taken back with a later request."""
        self._requests.vacant = False

    # --- what comes of it ---------------------------------------------------------------------------------------------

    def note(self, answer: Answer) -> None:
        """The next answer on grants."""
        self._requests.note(answer)
        self.selector.note(answer)
        # A nonce is no secret: another tenant may ask with it under its own id.
        is_own = (answer.id, answer.nonce) == (self._settings.id, self._nonce)
        if isinstance(answer, Renewed) and is_own:
            self._is_unsigned = False
            self._reporter.answered()
        elif answer.offset == self._renewal and refuses_as_unsigned(answer):
            self._is_unsigned = True
            self._reporter.refused(f"{_UNSIGNED}. {GET_A_KEY}")
        if isinstance(answer, Grant) and is_own and (self.grant is None or answer.g > self.grant.g):
            self.grant = answer

    def granted(self, granted: Granted) -> None:
        """The machine has taken a grant of this process."""
        assert self.grant is not None, "it is noted before the machine has it"
        self._reporter.granted(granted.g, self.grant.topics, granted.generation, first=not self.generation)
        if self.generation or not self._settings.begin_anew:
            self.selector.say_joined(self.grant)
        self.generation = granted.generation
        if granted.lease_s:
            self.renew_at = self._clock() + granted.lease_s / 3

    def finish(self, finished: Finished) -> None:
        """The machine has come to the subscription's end."""
        self.finished, self.renew_at = finished, math.inf

    @property
    def is_over(self) -> bool:
        """Whether nothing can be asked any more; events may still be owed."""
        return self.ending or self.finished is not None

    def fenced(self, generation: int) -> Fenced:
        """See Requests."""
        return self._requests.fenced(generation)

    def ended(self) -> SubscriptionEnded:
        """Why nothing more comes."""
        at = f" at g {self.finished.g}" if self.finished is not None else ""
        if self.ending:
            how, remedy = "was unsubscribed by this process", "Make a new Subscriber to subscribe again"
        elif self.finished is not None and self.finished.reason == "expired" and self._is_unsigned:
            how, remedy = f"expired{at}: {_UNSIGNED}", GET_A_KEY
        elif self.finished is not None and self.finished.reason == "expired":
            how = f"expired{at}: nothing renewed its lease of {self._settings.lease_s} s in time"
            remedy = "Make a new Subscriber to go on; call poll() more often, or give a longer lease_s"
        else:
            how, remedy = f"was unsubscribed{at} by somebody else", "Make a new Subscriber to subscribe again"
        return SubscriptionEnded(
            f"the subscription of id {self._settings.id!r} in domain {self._settings.domain!r} {how}", remedy=remedy
        )
