"""Applies the events of one transaction, in their order.

1. Parse the payloads, and load the rows that `prefetch` expects.
2. Call each handler. A row that is not loaded is a *miss*, which costs a query.
3. If misses are frequent and teach `prefetch` nothing, *dry runs* of the remaining events find their rows, which are
   then loaded together. A dry run gets its own payload, ends at the first unknown row, and leaves nothing behind. So
   dry runs affect only speed.
4. Write the changes, timers and outputs, and add the events' digests to the replica's sum.

A rejection drops the event's changes, and so does a verdict. Any other error raises EventFailed, and the caller rolls
back.
"""

import gc
import sys
import time
from abc import abstractmethod
from array import array
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, closing, contextmanager, nullcontext
from itertools import compress
from typing import Any, NamedTuple, NoReturn

import numpy as np

from totalorder.errors import EventRejected
from totalorder.service import kept
from totalorder.service.digests import mix, of_event, of_rejection, of_value
from totalorder.service.handlers import LAZY_RESULTS, Handler, encode_result, rejection_of
from totalorder.service.history.records import Topics
from totalorder.service.history.sums import Keys
from totalorder.service.outbox import Outbox
from totalorder.service.own_tables import DIGEST, LAST_EVENT, LAST_ID, RULES, Counters, masked_key
from totalorder.service.program import Program
from totalorder.service.requests import RELEASE_HEADER, Request, RequestLog, digest_of, outcome_of, request_in
from totalorder.service.rows.columns import WrongType
from totalorder.service.rows.plain import constructing
from totalorder.service.rows.tables import Stored
from totalorder.service.rows.violations import refused
from totalorder.service.rows.workspace import Change, Rows, Workspace
from totalorder.service.state import Effect, Interrupt, Run, State
from totalorder.service.timers import TimerLog
from totalorder.service.worker.chore import NeedsRelease
from totalorder.subscriber.batch import EventBatch
from totalorder.subscriber.event import Event
from totalorder.subscriber.monitoring.tracing import TRACING_MODULE, handler_span

MAX_S = 0.25
"""A batch ends when its handlers have taken this long."""
_CLOCK_EVERY, _WRITE_EVERY = 32, 1_536
_MANY = 1_000
_MAX_ROUNDS = 8
"""Rounds of dry runs in one batch."""
_MIN_DRY_EVENTS = 2
_DRY_RUNS_PER_QUERY = 30
"""They cost about the same."""
_DEPLOY_MS = 20_000
"""For how long after its publication a request waits for a worker of its sender's release."""


class Facts(NamedTuple):
    """What the history says about the events of a batch.

    Attributes:
        topics: The topics that are in force before them.
        verdicts: By id, the kind of rejection of the events and timers that the history has dropped.
        old_before_ms: An event with an earlier timestamp has the outcome that 0.11.0 has given it.
    """

    topics: Topics
    keys: Keys
    verdicts: Mapping[int, str]
    old_before_ms: int


class EventFailed(Exception):
    """The event at `index` has failed, and the transaction must roll back. The cause is the error.

    Attributes:
        id: The id by which a verdict can fail the event or its timer, or None if no verdict would help.
        timer: The name of that timer.
        is_alone: Whether the event can fail without an operator, because its sender learns of that.
    """

    def __init__(self, index: int, id: int | None = None, timer: str = "", *, is_alone: bool = False) -> None:  # noqa: A002
        super().__init__(index)
        self.index = index
        self.id = id
        self.timer = timer
        self.is_alone = is_alone


class Batch(Run):
    """One attempt at some events.

    Attributes:
        index: The event whose handler runs.
        rejections: The rejected events, by index.
        rejected_timers: The name of each timer whose handler was rejected, and the reason.
        is_quick: Whether twice as many events would have fitted into the time.
        next_due_ms: If `timers.is_used`, the time of the first timer after the batch, if there is one.
        own_tick_ms: The time of the last tick that this replica has published and the batch has applied, or 0.
        topics: The topics that are in force. A change ends the batch.
        failed: The dropped events and timers, as `kept.verdict_of` encodes them.
        sums: The replica's sum of digests before the batch, and after each applied event. Empty without digests.
    """

    def __init__(self, program: Program, workspace: Workspace, events: EventBatch[Event], facts: Facts) -> None:
        self._program = program
        self.facts = facts
        self.topics = facts.topics
        self._handlers = {topic: each for topic, each in program.handlers.items() if topic in facts.topics.handled}
        self._workspace = workspace
        self._events = events
        self._state = State(workspace, self)
        self.index = 0
        self.rejections: dict[int, EventRejected] = {}
        self.rejected_timers: list[tuple[str, EventRejected]] = []
        self.is_quick = False
        self.next_due_ms: int | None = None
        self.own_tick_ms = 0
        self.failed: list[int] = []
        self.sums = array("I")

        self.counters = Counters(workspace, program.own)
        self.timers = TimerLog(workspace, program.own.timers, self.counters)
        self.kept = kept.KeptLog(workspace, program.own.kept, self.counters)
        self._outbox = Outbox(workspace, program.own.outbox, self.counters)
        self._has_digests = program.settings.digests
        self._digests = [0] * len(events)
        self._postponed: list[Effect] | None = None
        """If set, it gets the handlers' effects, which are kept only once the database has accepted their changes."""

        self._topics = events.topic
        self._values = events.value
        self._times_ms: Sequence[int] = ()
        self._requests = {
            index: request
            for index, headers in enumerate(events.headers)
            if headers and (request := request_in(headers)) is not None
        }
        self._log: RequestLog | None = None
        self._built: Sequence[Event] = ()
        self._has_deadlines = False
        """Whether timers may fire before an event."""

        self._is_interrupted = False
        self._failure: Exception | None = None
        """The database's error that has interrupted the handler."""
        self._misses: list[tuple[Rows, Any]] = []
        self._rounds = 0
        self._queries = 0
        self._queries_from = 0
        """The number of misses since the last round, and the event of that round."""
        self._dry_ids = 0
        """How many ids the dry runs of this round have taken."""

    @property
    def answered(self) -> Sequence[Stored]:
        """The rows of the requests that were applied, rejected or repeated."""
        return () if self._log is None else self._log.answered

    @property
    def expiry_ms(self) -> int | None:
        """See RequestLog."""
        return None if self._log is None else self._log.expiry_ms

    def expire_requests(self) -> None:
        """Let the ids of requests expire at the current event, which is a tick."""
        self._log = self._log or RequestLog(self._workspace, self._program.own, self.counters, ())
        self._log.note_tick(self.time_ms())

    def apply(self, refusals: int = 0) -> int:
        """Apply and write a prefix of the events, and return its length. Raises EventFailed or the database's error.

        `refusals` is how often the database has refused the changes of the first event, which is then the only one.
        """
        self._check_rules(self.rules())
        is_pure = not any(handler.deserializer for handler in self._program.handlers.values())
        with _without_collections() if is_pure and len(self._topics) > _MANY else nullcontext():
            payloads = self._parse_all()
        if refusals:
            self._note_refusals(payloads, refusals)
        self._prefetch(payloads)

        classes = {model: table.row_class for model, table in self._workspace.tables.items()}
        with closing(self._workspace), constructing(classes):
            count = self._call_handlers(payloads)
            self._write(count)
        return count

    def _check_rules(self, wanted: int) -> None:
        if (lack := self._program.lack_of_rules(wanted)) is not None:
            raise EventFailed(self.index) from lack

    def _key(self, index: int) -> int:
        return int(self.facts.keys[index])

    def _write(self, count: int) -> None:
        if self._has_digests:
            self._add_digests(count)
        if self.timers.is_used:
            self.next_due_ms = self.timers.find_first()
        self.kept.write()
        self._outbox.write()
        self.counters.put()
        self._workspace.flush()
        if self._log is not None:
            self._log.expire()

    def _add_digests(self, count: int) -> None:
        for index, rejection in self.rejections.items():
            self._digests[index] += digest_of_rejection(rejection)
        sums = np.array([self.counters.values[DIGEST], *self._digests[:count]], np.int64).cumsum()
        self.sums.frombytes(sums.astype(np.uintc).tobytes())  # modulo 2**32
        self.counters.values[DIGEST] = self.sums[-1]
        self.counters.values[LAST_EVENT] = masked_key(self._key(count - 1), self.sums[-1])

    # --- payloads -----------------------------------------------------------------------------------------------------

    def _parse_all(self) -> list[Any]:
        """Return each event's payload or rejection. The list ends before an event that cannot be judged now."""
        payloads = []
        for index in range(len(self._topics)):
            try:
                payloads.append(self._parse(index))
            except Exception as error:
                if index == 0:
                    raise EventFailed(0, self._key(0) if self._topics[0] in self._handlers else None) from error
                break
        return payloads

    def _parse(self, index: int) -> Any:
        handler = self._handlers.get(self._topics[index])
        if handler is None:
            return self._parse_other(index)
        if self.facts.verdicts and self.facts.verdicts.get(self._key(index)) == kept.FAILED:
            return kept.failed()
        if handler.deserializer is None and (value := self._values[index]) is not None:
            try:
                return handler.parse(value)  # this way builds no Event
            except Exception:  # noqa: S110 - the next line judges the error
                pass
        return handler.payload_of(self._event_at(index))

    def _event_at(self, index: int) -> Event:
        self._built = self._built or list(self._events)
        return self._built[index]

    def _prefetch(self, payloads: Sequence[Any]) -> None:
        if ids := [request.id for request in self._requests.values() if isinstance(request, Request)]:
            self._log = RequestLog(self._workspace, self._program.own, self.counters, ids)
        self._load_guesses(payloads)

    def _load_guesses(self, payloads: Sequence[Any]) -> None:
        topics = self._topics
        by_topic = {topic: list(compress(payloads, map(topic.__eq__, topics))) for topic in set(topics)}
        self._program.prefetcher.load(self._workspace, by_topic)

    # --- the real run -------------------------------------------------------------------------------------------------

    def _call_handlers(self, payloads: list[Any]) -> int:
        handlers, topics, requests = self._handlers, self._topics, self._requests
        workspace, misses, verdicts = self._workspace, self._misses, self._verdicts_by_index()
        call = self._call_traced if _is_tracing() else self._call
        deadline = time.monotonic() + MAX_S

        for index, payload in enumerate(payloads):
            self.index = index
            handler = handlers.get(topics[index])
            if self._has_deadlines and handler is not None and self.time_ms() >= self.timers.first_due_ms:
                self._fire_overdue()
            if verdicts and index in verdicts and handler is not None:
                payload = self._rejection_under(verdicts[index], handler, payload)

            if handler is None:
                self._apply_other(payload)
            elif index in requests:
                self._apply_request(call, handler, payload, requests[index])
            elif (rejection := call(handler, payload, False)) is not None:
                assert isinstance(rejection, EventRejected), "only a request has a result"
                self._reject(rejection)

            if workspace.must_commit:
                return index + 1
            if misses or index % _CLOCK_EVERY == 0:
                if time.monotonic() > deadline:
                    return index + 1
                if index and index % _WRITE_EVERY == 0:
                    workspace.write_early()
            if misses:
                began = time.monotonic()
                self._after_misses(payloads)
                deadline += time.monotonic() - began
            payloads[index] = None  # see _without_collections

        self.is_quick = deadline - time.monotonic() > MAX_S / 2
        return len(payloads)

    def _verdicts_by_index(self) -> dict[int, str]:
        verdicts = self.facts.verdicts
        keys = self.facts.keys.tolist() if verdicts else ()
        return {index: verdicts[key] for index, key in enumerate(keys) if key in verdicts}

    def _rejection_under(self, kind: str, handler: Handler, payload: Any) -> EventRejected:
        """Repeat a recorded rejection. Only this replica's own has a reason, so it is preferred if it is the same."""
        own = payload
        if not isinstance(payload, EventRejected) and kind != kept.MALFORMED:
            try:
                handler.function(payload, self._state)
                self._state._changes()
            except (Exception, Interrupt) as error:
                own = error
            if self._failure is not None:
                raise self._failure
            self._state._end(None)

        if isinstance(own, EventRejected) and own.kind == kind:
            return own
        return refused() if kind == refused().kind else EventRejected("Another release has rejected it", kind=kind)

    def _await_senders_release(self) -> None:
        """Leave a malformed request to the release that is being deployed, because it may be a new type of event."""
        sender = dict(self._events.headers[self.index]).get(RELEASE_HEADER)
        if sender in (None, self._program.settings.code_version.encode()):
            return
        if self._key(self.index) not in self.facts.verdicts and abs(time.time() * 1000 - self.time_ms()) < _DEPLOY_MS:
            waiting = NeedsRelease("A newer release has sent a request that this code cannot read", remedy="Deploy it")
            raise EventFailed(self.index) from waiting

    def _note_rejection(self, rejection: EventRejected) -> None:
        self.rejections[self.index] = rejection
        if rejection.kind in kept.KINDS:
            self.failed.append(kept.verdict_of(self._key(self.index), rejection.kind))

    def _reject(self, rejection: EventRejected) -> None:
        """Reject an event whose sender does not learn why."""
        index = self.index
        self._note_rejection(rejection)
        if rejection.kind in kept.KINDS:
            record = self._topics[index], self._values[index], self._events.key[index], self._events.headers[index]
            self.kept.add(self._key(index), rejection, self.time_ms(), *record)

    def _apply_request(
        self,
        call: Callable[[Handler, Any, bool], Any],
        handler: Handler,
        payload: Any,
        request: Request | EventRejected,
    ) -> None:
        index = self.index
        if isinstance(request, EventRejected):
            self._reject(request)
            return

        assert self._log is not None, "the batch has a request"
        digest = digest_of(self._topics[index], self._values[index])
        if (first := self._log.find(request, self.time_ms())) is not None:
            self._log.answered.append(first)
            if isinstance(earlier := outcome_of(first, digest, request.value_digest), EventRejected):
                self.rejections[index] = earlier
            return

        outcome = call(handler, payload, True)
        self._log.record(request, digest, self.time_ms(), outcome)
        if not isinstance(outcome, EventRejected):
            return
        if outcome.kind == kept.MALFORMED:
            self._await_senders_release()
        if outcome.kind == kept.FAILED:
            self._reject(outcome)
        else:
            self._note_rejection(outcome)

    def _call(self, handler: Handler, payload: Any, has_caller: bool) -> bytes | EventRejected | None:
        """Call a handler, and keep or drop its changes. Returns its rejection, or for a caller its encoded result."""
        if isinstance(payload, EventRejected):
            return payload

        state = self._state
        outcome: bytes | EventRejected | None = None
        changes: list[Change] | None = None
        result = None
        try:
            result = handler.function(payload, state)
            if type(result) in LAZY_RESULTS:
                handler.check_has_run(result)
            if has_caller:
                outcome = encode_result(result)
            changes = state._changes()
        except Interrupt:
            pass
        except Exception as error:
            outcome = self._rejection_for(handler, error, has_caller=has_caller)

        if self._failure is not None:
            raise self._failure
        if changes is not None:
            if self._has_digests:
                self._digests[self.index] += of_event(state._net(changes) if state._written else changes, result)
            if state._effects:
                self._keep(state._effects)
        state._end(changes)
        return outcome

    def _rejection_for(self, handler: Handler, error: Exception, *, has_caller: bool) -> EventRejected | None:
        if isinstance(error, WrongType) and self.time_ms() < self.facts.old_before_ms:
            return error.rejection
        if isinstance(error, handler.rejects):
            return rejection_of(error)
        if self._failure is None:
            is_alone = has_caller and not isinstance(error, MemoryError)
            raise EventFailed(self.index, self._key(self.index), is_alone=is_alone) from error
        return None

    def _keep(self, effects: Sequence[Effect]) -> None:
        """Take over the outputs and the timers of a handler that has returned."""
        if self._postponed is not None:
            self._postponed += effects
            return

        of_outputs = of_timers = 0
        for effect in effects:
            if isinstance(effect, bytes):
                self._outbox.add(effect, self.time_ms())
                of_outputs = mix(of_outputs, of_value(effect))
            else:
                timer, due_ms = effect
                self.timers.put(timer, due_ms)
                of_timers += mix(of_value(timer), of_value(due_ms))
        self._digests[self.index] += of_outputs + of_timers

    def _call_traced(self, handler: Handler, payload: Any, has_caller: bool) -> bytes | EventRejected | None:
        traced: AbstractContextManager[Any] = handler_span(self._event_at(self.index), id=self._program.settings.id)
        with traced as span:
            outcome = self._call(handler, payload, has_caller)
            if isinstance(outcome, EventRejected):
                span.set_attribute("totalorder.rejection", outcome.kind)
        return outcome

    # --- messages and timers ------------------------------------------------------------------------------------------

    @abstractmethod
    def _parse_other(self, index: int) -> Any:
        """Return the payload of an event without a handler."""

    @abstractmethod
    def _apply_other(self, payload: Any) -> None:
        """Apply a result of `_parse_other`."""

    @abstractmethod
    def _fire_overdue(self) -> None:
        """Fire the timers whose time has passed before the current event."""

    @abstractmethod
    def _note_refusals(self, payloads: list[Any], refusals: int) -> None:
        """Reject what the database has refused: the first event, or a timer that fires at it."""

    # --- dry runs -----------------------------------------------------------------------------------------------------

    def _after_misses(self, payloads: Sequence[Any]) -> None:
        """Load what the remaining events need, if that is cheaper than their misses would be."""
        learn, topic = self._program.prefetcher.learn, self._topics[self.index]
        has_learned = [learn(topic, payloads[self.index], rows.table, key) for rows, key in self._misses]
        self._queries += len(self._misses)
        self._misses.clear()

        if any(has_learned):
            self._load_guesses(payloads)
        elif self._queries * _DRY_RUNS_PER_QUERY > self.index - self._queries_from:
            self._find_rows(range(self.index + 1, len(payloads)))
        else:
            return
        self._queries, self._queries_from = 0, self.index

    def _find_rows(self, remaining: Sequence[int]) -> None:
        """Load the rows that the remaining events need, as far as dry runs find them."""
        while len(remaining) >= _MIN_DRY_EVENTS and self._rounds < _MAX_ROUNDS:
            self._rounds += 1
            remaining = self._run_dry(remaining)

            keys: defaultdict[Rows, list[Any]] = defaultdict(list)
            for rows, key in self._misses:
                keys[rows].append(key)
            for rows, own in keys.items():
                self._workspace.preload(rows, own)
            self._misses.clear()

    def _run_dry(self, indexes: Sequence[int]) -> list[int]:
        """Call the handlers without effect. Returns the events that have ended at an unknown row."""
        real_index, unfinished = self.index, []
        self.is_dry, self._dry_ids = True, 0
        deadline = time.monotonic() + MAX_S

        for index in indexes:
            self.index, self._is_interrupted = index, False
            missed = len(self._misses)
            try:
                handler = self._handlers.get(self._topics[index])
                if handler is not None and not isinstance(payload := self._parse(index), EventRejected):
                    handler.function(payload, self._state)
            except (Exception, Interrupt):  # noqa: S110 - the real run decides
                pass
            self._state._end(None)

            if self._is_interrupted and len(self._misses) > missed:
                unfinished.append(index)
            if time.monotonic() > deadline:
                break

        self.index, self.is_dry = real_index, False
        return unfinished

    # --- Run ----------------------------------------------------------------------------------------------------------

    def event(self) -> Event:
        """See Run."""
        return self._event_at(self.index)

    def time_ms(self) -> int:
        """See Run."""
        self._times_ms = self._times_ms or np.asarray(self._events.timestamp_ms).tolist()
        return self._times_ms[self.index]

    def rules(self) -> int:
        """See Run."""
        return self.counters.values[RULES] or 1

    def check_timer(self, name: str, key: bytes) -> None:
        """See Run."""
        self._program.check_timer(name, key)

    def check_output(self, topic: str) -> Handler | None:
        """See Run."""
        return self._program.check_output(topic)

    def next_id(self, state: State) -> int:
        """See Run. Dry runs count on, so that they find the keys of the rows that the real run will add."""
        model = self._program.own.counters.model
        counter: Any = state.get(model, LAST_ID) or state.add(model(name=LAST_ID, value=0))
        if self.is_dry:
            self._dry_ids += 1
            return int(counter.value + self._dry_ids)
        counter.value += 1
        return int(counter.value)

    def note_miss(self, rows: Rows, key: Any) -> None:
        """See Run."""
        self._misses.append((rows, key))

    def interrupt(self, error: Exception | None = None) -> NoReturn:
        """See Run."""
        self._is_interrupted = True
        self._failure = self._failure or error
        raise Interrupt


def digest_of_rejection(rejection: EventRejected) -> int:
    """A failure counts like a violation, because that is what 0.11.0 has made of a value of the wrong type."""
    return of_rejection("ConstraintViolated" if rejection.kind == kept.FAILED else rejection.kind)


@contextmanager
def _without_collections() -> Iterator[None]:
    """Pause the garbage collector while many payloads are parsed, which takes milliseconds and never waits.

    They would otherwise reach its oldest generation, and make it scan the whole application after every other batch.
    """
    was_enabled = gc.isenabled()
    gc.disable()
    try:
        yield
    finally:
        if was_enabled:
            gc.enable()


def _is_tracing() -> bool:
    """Return whether the application records spans. FastAPI imports OpenTelemetry even if it does not."""
    trace = sys.modules.get(TRACING_MODULE)
    if trace is None:
        return False
    return not isinstance(trace.get_tracer_provider(), trace.ProxyTracerProvider | trace.NoOpTracerProvider)
