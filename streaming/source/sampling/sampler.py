"""The sampler thread, which repeatedly requests the end offsets of all partitions from their leaders.

It runs in the source's process on the driver's machine, whose main thread is mostly idle, and uses a few percent of one
core. Calls that can block, such as finding leaders and connecting, run in separate threads, so that one slow broker
never delays the requests to the others.
"""

import math
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from threading import Event, Lock, Thread
from typing import Generic, TypeVar

import numpy as np
import structlog

from totalorder.errors import BrokerUnavailable, Error, SettingsError
from totalorder.kafka.connection.broker import BrokerConnection, Connector, receive_all
from totalorder.kafka.connection.metadata import MetadataClient, refresh_interval_s
from totalorder.kafka.connection.protocol import (
    EPOCH_END,
    LIST_OFFSETS,
    Address,
    Cluster,
    EpochEnd,
    EpochQuery,
    OffsetsRequest,
    ResponseError,
    epochs_request,
    merged,
    read_epochs,
)
from totalorder.sequencer.wire.stamps import Source
from totalorder.streaming.source.sampling.interval import Minute, SampleInterval, SampleStatistics
from totalorder.streaming.source.sampling.policy import Doubt, Ends, Ints, Mark, OffsetSample, routes

T = TypeVar("T")

SAMPLE_MS, IDLE_LOOK_MS, SAMPLE_TIMEOUT_MS, LOOK_WARN_MS = 5, 10, 1_000, 500
_CONNECT_S = 5.0
_ANSWER_S = 10.0
"""The sampler reconnects to a broker that has not responded for this long."""
_STOP_S = 10.0
_SLICE_S = 0.05
"""The longest single wait, so that the thread notices a stop request."""
_TROUBLE_S = 0.01
"""The minimum interval between attempts while a response is missing."""
_FIRST_PAUSE_S, _LONGEST_PAUSE_S = 0.05, 1.0
_LONGEST_THROTTLE_S = 1.0
"""Caps the pause that a broker can request when the client has exceeded its quota."""
_LOG_AGAIN_S = 10.0


@dataclass(frozen=True, kw_only=True, eq=False)
class _Route:
    """The partitions that one broker leads, and the request for their end offsets."""

    address: Address
    places: Ints
    epochs: tuple[int, ...]
    question: OffsetsRequest


class _BackgroundCall(Generic[T]):
    """Runs a call in a background thread that is never joined."""

    def __init__(self, call: Callable[[], T], *, unwanted: Callable[[T], None] = lambda _: None) -> None:
        """`unwanted` disposes of the result if the call is abandoned."""
        self.began_s = time.monotonic()
        self._call, self._unwanted = call, unwanted
        self._lock = Lock()
        self._is_abandoned = self._is_done = False
        self._value: T | None = None
        self._error: BaseException | None = None
        Thread(target=self._run, name="totalorder-look-errand", daemon=True).start()

    def _run(self) -> None:
        value, error = None, None
        try:
            value = self._call()
        except BaseException as raised:
            error = raised
        with self._lock:
            self._value, self._error, self._is_done = value, error, True
            late = self._is_abandoned
        if late and value is not None:
            self._unwanted(value)

    @property
    def is_done(self) -> bool:
        return self._is_done

    def result(self) -> T:
        if self._error is not None:
            raise self._error
        assert self._value is not None
        return self._value

    def abandon(self) -> None:
        with self._lock:
            self._is_abandoned = True
            result = self._value
        if result is not None:
            self._unwanted(result)


class _Backoff:
    """Exponential backoff between retries."""

    def __init__(self) -> None:
        self._pause_s = _FIRST_PAUSE_S
        self.next_s = 0.0

    def tried(self, now_s: float) -> None:
        self.next_s = now_s + self._pause_s
        self._pause_s = min(_LONGEST_PAUSE_S, 2 * self._pause_s)

    def reset(self) -> None:
        self._pause_s, self.next_s = _FIRST_PAUSE_S, 0.0


class OffsetSampler:
    """Samples the end offsets of a set of partitions in a background thread, and passes each sample to a callback."""

    def __init__(
        self,
        bootstrap_servers: str,
        kafka: Mapping[str, str],
        *,
        on_look: Callable[[OffsetSample], None],
        look_ms: float = SAMPLE_MS,
        idle_look_ms: float = IDLE_LOOK_MS,
        look_patience_ms: float = SAMPLE_TIMEOUT_MS,
        look_warn_ms: float = LOOK_WARN_MS,
        quiet: bool = False,
    ) -> None:
        """Creates the sampler, which connects only when it is started. Raises SettingsError for invalid settings.

        `on_look` is called with each sample, in order, in the sampler's thread, and should return quickly. `look_ms` is
        the minimum time between the starts of samples, and grows to `idle_look_ms` while no partition advances.
        `look_patience_ms` is how long an unresponsive broker may delay samples. A sample that is more than
        `look_warn_ms` late is logged, at most once every ten seconds. A `quiet` sampler logs neither these nor
        unresponsive partitions.
        """
        self._connector = Connector(bootstrap_servers, kafka)
        self._metadata = MetadataClient(bootstrap_servers, kafka, timeout_s=_CONNECT_S)
        self._on_look, self._warn_s = on_look, look_warn_ms / 1000
        self._ends = Ends(timeout_s=look_patience_ms / 1000)
        self._interval, self._minute = SampleInterval(look_ms / 1000, idle_look_ms / 1000), Minute()
        self._stopping, self._lock = Event(), Lock()
        self._watched: tuple[Sequence[Source], Sequence[int] | None, Mapping[Source, Mark] | None] | None = None
        self._quiet = quiet
        self._marked: tuple[OffsetSample, Ints] | None = None
        self._cluster: Cluster | None = None
        self._refresh_at_s = math.inf
        self._validating: dict[Address, list[Doubt]] = {}
        """The brokers that are asked for epochs instead of end offsets in the current attempt."""
        self._newest: OffsetSample | None = None
        self._failure: Error | None = None
        self._routes: list[_Route] = []
        self._wires: dict[Address, BrokerConnection] = {}
        self._opening: dict[Address, _BackgroundCall[BrokerConnection]] = {}
        self._backoffs: dict[Address, _Backoff] = {}
        self._leader_refresh: _BackgroundCall[Cluster] | None = None
        self._refresh_backoff = _Backoff()
        self._has_connected = self._is_reconnecting = False
        self._expires_s = math.inf
        self._throttle_s = 0.0
        self._logged_s: dict[str, float] = {}
        self._last_error = ""
        self._thread = Thread(target=self._run, name="totalorder-looker", daemon=True)

    # --- called from other threads ------------------------------------------------------------------------------------

    def start(self) -> None:
        """Starts sampling."""
        self._thread.start()

    def stop(self) -> None:
        """Stops the thread and closes its connections. It is safe to call this more than once."""
        self._stopping.set()
        if self._thread.is_alive():
            self._thread.join(_STOP_S)

    def watch(
        self, sources: Sequence[Source], known: Sequence[int] | None = None, marks: Mapping[Source, Mark] | None = None
    ) -> None:
        """Sets the partitions to sample from now on, and keeps the state of those that were already sampled.

        `known` has an earlier end offset for each partition, for example from a batch in Spark's log, or -1. A lower
        end offset is an error. With the `marks` of an earlier sampler, so is a log that was truncated and refilled
        since. Each sample lists the partitions that it covers.
        """
        assert known is None or len(known) == len(sources), "known must have one end offset per partition"
        with self._lock:
            self._watched = (tuple(sources), None if known is None else tuple(known), marks)

    def newest(self) -> OffsetSample | None:
        """Returns the latest sample, or None before the first. Raises the sampler's error if it has failed."""
        if self._failure is not None:
            raise self._failure
        return self._newest

    def marks(self) -> dict[Source, Mark]:
        """Returns the known end offsets of the latest sample with their leader epochs."""
        if self._marked is None:
            return {}
        look, epochs = self._marked
        rows = zip(look.sources, look.ends.tolist(), epochs.tolist(), strict=True)
        return {source: Mark(end, epoch) for source, end, epoch in rows if end >= 0}

    @property
    def failure(self) -> Error | None:
        """The error that stopped the sampler, if any."""
        return self._failure

    def figures(self) -> SampleStatistics:
        """Returns the sampling statistics."""
        return self._minute.figures(time.monotonic())

    # --- the thread ---------------------------------------------------------------------------------------------------

    def _run(self) -> None:
        try:
            while not self._stopping.is_set():
                self._step()
        except Error as error:
            self._failure = error
        except Exception as error:
            structlog.get_logger().exception("the offset sampler failed")
            self._failure = Error(f"The offset sampler failed: {type(error).__name__}: {error}")
        finally:
            self._close()

    def _close(self) -> None:
        for opening in self._opening.values():
            opening.abandon()
        for wire in self._wires.values():
            wire.close()
        _BackgroundCall(self._metadata.close)  # Closing blocks until a request in flight has finished.

    def _step(self) -> None:
        began_s, spent_s = time.monotonic(), time.thread_time()
        self._take_watched()
        self._collect_calls(began_s)
        look = self._attempt(began_s) if self._ends.sources else None
        moved = look is not None and (self._newest is None or look.ends is not self._newest.ends)
        if look is not None:
            self._deliver(look)
        cost_s, now_s = time.thread_time() - spent_s, time.monotonic()
        self._minute.add_cost(now_s, cost_s)
        took_s = 0.0 if look is None else look.ended_s - look.began_s
        period_s = max(self._interval.after(now_s, moved=moved, cost_s=cost_s, took_s=took_s), self._throttle_s)
        if look is None or look.silent:
            self._reconnect(now_s)
            period_s = max(_TROUBLE_S, period_s)
        elif now_s >= self._expires_s:
            self._open_missing(now_s)
        if now_s >= self._refresh_at_s and self._leader_refresh is None:
            self._refresh_at_s = now_s + _LONGEST_PAUSE_S  # This applies if the refresh fails.
            self._refresh_leaders()
        pause_s = max(0.0, began_s + period_s - time.monotonic())
        if pause_s > _SLICE_S:
            self._stopping.wait(pause_s)
        else:
            time.sleep(pause_s)

    def _deliver(self, look: OffsetSample) -> None:
        was_silent = self._newest is not None and bool(self._newest.silent)
        self._newest, self._marked = look, (look, self._ends.epochs)
        since_s = self._minute.add_sample(look.began_s, look.ended_s, len(look.silent))
        took_s = max(since_s, look.ended_s - look.began_s)
        if look.silent:
            self._warn("offset samples omit unresponsive partitions", look.ended_s, partitions=len(look.silent))
        elif was_silent and not self._quiet:
            structlog.get_logger().info("offset samples are complete again")
        elif took_s > self._warn_s + self._interval.requested_s:
            self._warn("offset samples are far apart", look.ended_s, longest_ms=round(took_s * 1000))
        if self._is_reconnecting and not look.silent:
            self._is_reconnecting = False
            for backoff in (self._refresh_backoff, *self._backoffs.values()):
                backoff.reset()
        self._on_look(look)

    def _warn(self, what: str, now_s: float, **more: object) -> None:
        if not self._quiet and now_s - self._logged_s.get(what, -math.inf) >= _LOG_AGAIN_S:
            self._logged_s[what] = now_s
            if self._last_error:
                more["reason"], self._last_error = self._last_error, ""
            structlog.get_logger().warning(what, **more)

    # --- requests -----------------------------------------------------------------------------------------------------

    def _attempt(self, now_s: float) -> OffsetSample | None:
        self._ends.begin(now_s)
        self._throttle_s = 0.0
        self._validating.clear()
        asked = {wire: route for route in self._routes if (wire := self._send_request(route, now_s)) is not None}
        until_s = max((self._ends.waits_until_s(at.places, wire.took_s) for wire, at in asked.items()), default=0.0)
        for wire, outcome in self._receive(list(asked), until_s).items():
            self._take(wire, asked[wire], outcome)
        return None if self._stopping.is_set() else self._ends.judge(time.monotonic())

    def _send_request(self, route: _Route, now_s: float) -> BrokerConnection | None:
        """Sends the route's request and returns the connection, or None if it could not be sent."""
        wire = self._wires.get(route.address)
        if wire is None:
            return None
        try:
            if wire.is_in_flight and not self._is_late_answer_over(wire, now_s):
                return None
            doubts = self._ends.take_doubts(route.places)
            if doubts and wire.supports(EPOCH_END):
                self._validating[route.address] = doubts
                request = epochs_request(self._queries(doubts), wire.version(EPOCH_END), self._metadata.client_id)
            else:
                for doubt in doubts:
                    self._ends.validate(doubt, EpochEnd(error=0, epoch=-1, offset=-1))
                request = route.question.request(wire.version(LIST_OFFSETS))
            wire.send_request(request)
        except (BrokerUnavailable, ResponseError) as error:
            self._lose(wire, error)
            return None
        return wire

    def _queries(self, doubts: Sequence[Doubt]) -> list[EpochQuery]:
        sources = self._ends.sources
        return [EpochQuery(sources[at].topic, sources[at].partition, current, epoch) for at, current, epoch in doubts]

    def _is_late_answer_over(self, wire: BrokerConnection, now_s: float) -> bool:
        """Discards a late response, which may predate the current sample. Returns whether one has arrived."""
        if wire.receive() is not None:
            return True
        if now_s - wire.asked_s > _ANSWER_S:
            raise wire.lost(f"timed out after {_ANSWER_S:g} s")
        return False

    def _receive(self, wires: list[BrokerConnection], until_s: float) -> dict[BrokerConnection, bytes | Error]:
        outcomes: dict[BrokerConnection, bytes | Error] = {}
        while True:
            left = [wire for wire in wires if wire not in outcomes]
            now_s = time.monotonic()
            outcomes |= receive_all(left, min(until_s, now_s + _SLICE_S))
            if len(outcomes) == len(wires) or now_s >= until_s or self._stopping.is_set():
                return outcomes

    def _take(self, wire: BrokerConnection, route: _Route, outcome: bytes | Error) -> None:
        try:
            if isinstance(outcome, Error):
                raise outcome
            if doubts := self._validating.get(route.address):
                epoch_ends = read_epochs(self._queries(doubts), outcome, wire.version(EPOCH_END))
                for doubt, epoch_end in zip(doubts, epoch_ends, strict=True):
                    self._ends.validate(doubt, epoch_end)
                return
            offsets = route.question.read(outcome)
        except (BrokerUnavailable, ResponseError) as error:
            self._lose(wire, error)
            return
        self._ends.take(route.places, offsets)
        self._throttle_s = max(self._throttle_s, min(_LONGEST_THROTTLE_S, offsets.throttle_ms / 1000))

    def _lose(self, wire: BrokerConnection, error: Error) -> None:
        self._wires.pop(wire.address).close()
        self._last_error = error.what

    # --- leaders and connections --------------------------------------------------------------------------------------

    def _take_watched(self) -> None:
        with self._lock:
            watched, self._watched = self._watched, None
        if watched is not None:
            self._ends.watch(*watched)
            self._routes = []
            if self._leader_refresh is not None:
                self._leader_refresh.abandon()
                self._leader_refresh = None
            self._refresh_backoff.reset()
            self._refresh_leaders()

    def _refresh_leaders(self) -> None:
        names = sorted({source.topic for source in self._ends.sources})
        self._leader_refresh = _BackgroundCall(lambda: self._metadata.cluster(names))

    def _reconnect(self, now_s: float) -> None:
        """Refreshes the leaders and opens missing connections, after an attempt that lacked a response."""
        self._is_reconnecting = True
        if self._leader_refresh is None and now_s >= self._refresh_backoff.next_s:
            self._refresh_backoff.tried(now_s)
            self._refresh_leaders()
        self._open_missing(now_s)

    def _open_missing(self, now_s: float) -> None:
        for route in self._routes:
            address = route.address
            backoff = self._backoffs.setdefault(address, _Backoff())
            is_due = address not in self._wires or now_s >= self._wires[address].expires_s
            if is_due and address not in self._opening and now_s >= backoff.next_s:
                backoff.tried(now_s)
                self._opening[address] = _BackgroundCall(
                    lambda address=address: self._connector.open(address, _CONNECT_S),  # type: ignore[misc]
                    unwanted=BrokerConnection.close,
                )

    def _collect_calls(self, now_s: float) -> None:
        if self._leader_refresh is not None and self._leader_refresh.is_done:
            refresh, self._leader_refresh = self._leader_refresh, None
            try:
                self._take_leaders(refresh.result(), refresh.began_s)
            except (BrokerUnavailable, ResponseError) as error:
                self._last_error = error.what
            except SettingsError as error:
                self._tolerate(error)
            self._open_missing(now_s)
        for address in [address for address, call in self._opening.items() if call.is_done]:
            self._take_wire(address, self._opening.pop(address))

    def _take_leaders(self, cluster: Cluster, asked_s: float) -> None:
        cluster = self._cluster = merged(self._cluster, cluster)
        self._refresh_at_s = time.monotonic() + refresh_interval_s(cluster)
        found = routes(self._ends.sources, cluster)
        self._ends.confirm(found.gone, asked_s)
        before = {route.address: route for route in self._routes}
        self._routes = [
            self._route(address, places, cluster, before.get(address)) for address, places in found.led.items()
        ]
        for address in self._wires.keys() - found.led.keys():
            self._wires.pop(address).close()

    def _route(self, address: Address, places: list[int], cluster: Cluster, before: _Route | None) -> _Route:
        asked = [(self._ends.sources[place].topic, self._ends.sources[place].partition) for place in places]
        epochs = tuple(cluster.topics[name].epoch(partition) for name, partition in asked)
        if before is not None and before.epochs == epochs and before.places.tolist() == places:
            return before
        question = OffsetsRequest(asked, epochs=epochs, client_id=self._metadata.client_id)
        return _Route(address=address, places=np.array(places, np.int64), epochs=epochs, question=question)

    def _take_wire(self, address: Address, call: _BackgroundCall[BrokerConnection]) -> None:
        try:
            wire = call.result()
        except BrokerUnavailable as error:
            self._last_error = error.what
        except SettingsError as error:
            self._tolerate(error)
        else:
            if (old := self._wires.pop(address, None)) is not None:
                old.close()
            self._wires[address], self._has_connected = wire, True
            self._expires_s = min(wire.expires_s for wire in self._wires.values())

    def _tolerate(self, error: SettingsError) -> None:
        """Tolerates a rejected login once any connection has succeeded, because a starting broker rejects logins."""
        if not self._has_connected:
            raise error
        self._last_error = error.what
