"""The sampler thread, which repeatedly requests the end offsets of all partitions from their leaders.

It uses a few percent of one core. Calls that can block, such as finding leaders and connecting, run in separate
threads, so that one slow broker never delays the requests to the others.

A sample that omits a partition could put an effect before its cause, so these rules hold samples back (ADR 69):

1. A leader that does not respond holds them for `look_patience_ms`. Meanwhile the sampler refreshes the leaders.
2. If a replica then has records that no sample includes, the wait continues for up to `broker_timeout_s`.
3. After that, each sample with new offsets first asks the other brokers for the leader. An election restarts the wait.
4. A new partition holds them until `watch` includes it, for at most both times together.
5. An unusually slow sample is repeated, because its last response may have effects of what its first one missed.
6. A topic that ACLs hide stops the sampler. If it `may_be_denied`, it holds samples for a second instead.
"""

import math
import time
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import lru_cache, partial
from threading import Event, Lock, Thread

import numpy as np
import structlog

from totalorder.common.text import few
from totalorder.errors import BrokerUnavailable, Error, SettingsError
from totalorder.kafka.connection.broker import BrokerConnection, receive_all
from totalorder.kafka.connection.metadata import MetadataClient, refresh_interval_s
from totalorder.kafka.connection.protocol import (
    EPOCH_END,
    LIST_OFFSETS,
    METADATA,
    Address,
    Api,
    Cluster,
    EpochEnd,
    EpochQuery,
    OffsetsRequest,
    ResponseError,
    epochs_request,
    merged,
    metadata_request,
    read_epochs,
    read_metadata,
)
from totalorder.kafka.fetching.background import Background
from totalorder.sequencer.wire.stamps import Source
from totalorder.streaming.source.sampling.connections import (
    CALL_THREAD,
    CONNECT_S,
    LONGEST_PAUSE_S,
    Backoff,
    Connections,
)
from totalorder.streaming.source.sampling.growth import GrowthHold, Probe, listed, probes_by_leader
from totalorder.streaming.source.sampling.interval import Minute, SampleInterval, SampleStatistics
from totalorder.streaming.source.sampling.log_marks import marks_of
from totalorder.streaming.source.sampling.policy import (
    MOMENT_S,
    Doubt,
    Ends,
    Mark,
    OffsetSample,
    denied_topics,
    elected,
    routes,
)
from totalorder.streaming.source.sampling.route import Route
from totalorder.streaming.source.sampling.settings import SamplerSettings

_STOP_S = 10.0
_SLICE_S = 0.05
"""The longest single wait, so that the thread notices a stop request."""
_TROUBLE_S = 0.01
"""The minimum interval between attempts while a response is missing."""
_OVERDUE_S = 0.25
"""After this long without a complete sample, the sampler connects to all brokers and expects an election."""
_LONGEST_THROTTLE_S = 1.0
"""Caps the pause that a broker can request when the client has exceeded its quota."""
_LOG_AGAIN_S = 10.0
_NAMED = 5
_NO_PROBES: frozenset[Probe] = frozenset()


class OffsetSampler:
    """Samples the end offsets of a set of partitions in a background thread, and passes each sample to a callback."""

    def __init__(
        self,
        bootstrap_servers: str,
        kafka: Mapping[str, str],
        settings: SamplerSettings,
        *,
        on_look: Callable[[OffsetSample], None],
        on_failure: Callable[[], None] = lambda: None,
        may_be_denied: Callable[[str], bool] = lambda _: False,
        quiet: bool = False,
    ) -> None:
        """Creates the sampler, which connects only when it is started. Raises SettingsError for invalid settings.

        `on_look` is called with each sample, in order, in the sampler's thread, and should return quickly. That thread
        calls `on_failure` if an error ends it. A `quiet` sampler logs neither late samples nor unresponsive partitions.
        """
        # Constant, or thread-safe.
        self._settings, self._on_look, self._quiet = settings, on_look, quiet
        self._on_failure, self._may_be_denied = on_failure, may_be_denied
        self._metadata = MetadataClient(bootstrap_servers, kafka, timeout_s=CONNECT_S)
        self._minute, self._stopping = Minute(), Event()
        self._thread = Thread(target=self._run, name="totalorder-looker", daemon=True)

        # Other threads write these under the lock, and the sampler's thread takes them between attempts.
        self._lock = Lock()
        self._watched: tuple[Sequence[Source], Sequence[int] | None, Mapping[Source, Mark] | None] | None = None
        self._next_expected: frozenset[str] | None = None

        # The sampler's thread replaces these values, and other threads read them without a lock.
        self._newest: OffsetSample | None = None
        self._failure: Error | None = None
        self._growth = GrowthHold(settings.longest_wait_s)

        # Only the sampler's thread uses the rest.
        self._ends = Ends(timeout_s=settings.patience_s, may_be_denied=may_be_denied)
        self._interval = SampleInterval(settings.look_ms / 1000, settings.idle_look_ms / 1000)
        self._connections = Connections(bootstrap_servers, kafka)
        self._cluster: Cluster | None = None
        self._routes: list[Route] = []
        self._is_routed = False
        """Whether `_cluster` was requested for the current partitions."""
        self._expected: frozenset[str] | None = None
        """See `expect`. It is None if the sampler sends no probes."""
        self._leader_refresh: Background[Cluster] | None = None
        self._refresh_at_s, self._refresh_backoff = math.inf, Backoff()
        self._read_metadata = lru_cache(8)(read_metadata)
        self._incomplete_s = math.inf
        """When the first attempt after the last complete sample began."""
        self._is_reconnecting = False
        """Whether backoffs may have grown since then."""
        self._unlisted_s = math.inf
        """Since when no broker has responded to `_listed_probes`."""
        self._was_slow = False
        """Whether the previous attempt that had enough responses took longer than `MOMENT_S`."""
        self._answered: list[Route] = []
        """The routes whose brokers have returned offsets in the current attempt."""
        self._validating: dict[Address, list[Doubt]] = {}
        """The brokers that are asked for epochs instead of end offsets in the current attempt."""
        self._throttle_s = 0.0
        """The longest pause that a broker has requested in the current attempt."""
        self._logged_s: dict[str, float] = {}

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

    def expect(self, topics: Collection[str]) -> None:
        """Makes a new partition of a sampled topic, or the creation of one of `topics`, hold samples from now on.

        The caller must watch whole topics, and should add the partition with `watch` as soon as `is_growing`.
        """
        with self._lock:
            self._next_expected = frozenset(topics)

    @property
    def is_growing(self) -> bool:
        """Whether samples are waiting for `watch` to include a new partition."""
        return bool(self._growth.awaited)

    @property
    def covered(self) -> frozenset[str]:
        """The topics whose new partitions, if they have any, have held all samples since they were created."""
        return self._growth.covered

    def newest(self) -> OffsetSample | None:
        """Returns the latest sample, or None before the first. Raises the sampler's error if it has failed."""
        if self._failure is not None:
            raise self._failure
        return self._newest

    def marks(self) -> dict[Source, Mark]:
        """Returns the known end offsets of the latest sample with their leader epochs."""
        return {source: mark for source, mark in marks_of(self._newest).items() if mark.end >= 0}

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
        if self._failure is not None:
            self._on_failure()

    def _close(self) -> None:
        self._connections.close()
        Background(CALL_THREAD, self._metadata.close)  # Closing blocks until a request in flight has finished.

    def _step(self) -> None:
        began_s, spent_s = time.monotonic(), time.thread_time()
        self._take_requests()
        self._collect_calls(began_s)
        look = self._attempt(began_s) if self._ends.sources else None
        moved = look is not None and self._has_moved(look)
        if look is not None:
            self._deliver(look)

        cost_s, now_s = time.thread_time() - spent_s, time.monotonic()
        self._minute.add_cost(now_s, cost_s)
        if look is not None:  # The time that an attempt waits for a silent broker says nothing about the others' load.
            took_s = None if look.silent else look.ended_s - look.began_s
            self._interval.after(now_s, moved=moved, cost_s=cost_s, took_s=took_s)
        period_s = max(self._interval.period_s, self._throttle_s)

        if look is None or look.silent:
            self._reconnect(now_s)
            period_s = max(_TROUBLE_S, period_s)
        elif now_s >= self._connections.expires_s:
            self._connections.open_missing(self._addresses(now_s), now_s)
        if now_s >= self._refresh_at_s and self._leader_refresh is None:
            self._refresh_at_s = now_s + LONGEST_PAUSE_S  # This applies if the refresh fails.
            self._refresh_leaders()

        pause_s = max(0.0, began_s + period_s - time.monotonic())
        if pause_s > _SLICE_S:
            self._stopping.wait(pause_s)
        else:
            time.sleep(pause_s)

    def _has_moved(self, look: OffsetSample) -> bool:
        return self._newest is None or look.ends is not self._newest.ends

    def _deliver(self, look: OffsetSample) -> None:
        was_silent = self._newest is not None and bool(self._newest.silent)
        self._newest = look
        since_s = self._minute.add_sample(look.began_s, look.ended_s, len(look.silent))
        took_s = max(since_s, look.ended_s - look.began_s)
        if look.silent and self._ends.denied and not self._ends.electable(look.silent):
            self._warn("offset samples omit denied topics", look.ended_s, topics=few(sorted(self._ends.denied), _NAMED))
        elif look.silent:
            self._warn("offset samples omit unresponsive partitions", look.ended_s, partitions=len(look.silent))
        elif was_silent and not self._quiet:
            structlog.get_logger().info("offset samples are complete again")
        elif took_s > self._settings.look_warn_ms / 1000 + self._interval.requested_s:
            self._warn("offset samples are far apart", look.ended_s, longest_ms=round(took_s * 1000))
        if self._is_reconnecting and not look.silent:
            self._is_reconnecting = False
            self._refresh_backoff = Backoff()
            self._connections.reset_backoffs()
        self._on_look(look)

    def _warn(self, what: str, now_s: float, **more: object) -> None:
        if not self._quiet and now_s - self._logged_s.get(what, -math.inf) >= _LOG_AGAIN_S:
            self._logged_s[what] = now_s
            if self._connections.last_error:
                more["reason"], self._connections.last_error = self._connections.last_error, ""
            structlog.get_logger().warning(what, **more)

    # --- one attempt --------------------------------------------------------------------------------------------------

    def _attempt(self, now_s: float) -> OffsetSample | None:
        """Requests the end offsets. Returns the sample, or None if one of the module's rules holds it."""
        self._ends.begin(now_s)
        self._incomplete_s = min(self._incomplete_s, now_s)
        self._throttle_s, self._answered = 0.0, []
        self._validating.clear()

        self._await_offsets({wire: route for route in self._routes if (wire := self._send(route)) is not None})
        look = None if self._stopping.is_set() else self._ends.judge(time.monotonic())
        if look is None or self._is_unusually_slow(look):
            return None

        if not look.silent or not (silent := self._ends.electable(look.silent)):
            self._incomplete_s = math.inf
        elif self._awaits_election(silent) or (self._has_moved(look) and self._finds_new_leader(silent)):
            return None
        return None if self._awaits_growth(look.ended_s) else look

    def _is_unusually_slow(self, look: OffsetSample) -> bool:
        was_slow, self._was_slow = self._was_slow, look.ended_s - look.began_s > MOMENT_S
        return self._was_slow and not was_slow

    def _send(self, route: Route) -> BrokerConnection | None:
        """Sends the route's request and returns the connection, or None if it could not be sent."""
        wire = self._connections.wires.get(route.address)
        return wire if wire is not None and self._connections.send(wire, partial(self._request, route)) else None

    def _request(self, route: Route, wire: BrokerConnection) -> bytes:
        doubts = self._ends.take_doubts(route.indexes)
        if doubts and wire.supports(EPOCH_END):
            self._validating[route.address] = doubts
            return epochs_request(self._queries(doubts), wire.version(EPOCH_END), self._metadata.client_id)
        for doubt in doubts:
            self._ends.validate(doubt, EpochEnd(error=0, epoch=-1, offset=-1))
        return route.question.request(wire.version(LIST_OFFSETS))

    def _queries(self, doubts: Sequence[Doubt]) -> list[EpochQuery]:
        sources = self._ends.sources
        return [EpochQuery(sources[at].topic, sources[at].partition, current, epoch) for at, current, epoch in doubts]

    def _await_offsets(self, asked: dict[BrokerConnection, Route]) -> None:
        """Takes the responses until their deadline, or until a broker that has not responded is no longer needed."""
        until_s = max((self._ends.waits_until_s(at.indexes, wire.took_s) for wire, at in asked.items()), default=0.0)
        while True:
            now_s = time.monotonic()
            for wire, outcome in receive_all(asked, min(until_s, now_s + _SLICE_S)).items():
                self._take(wire, asked.pop(wire), outcome)
            if not asked or now_s >= until_s or self._stopping.is_set():
                return

            if self._is_overdue(now_s):
                self._collect_calls(now_s)
                self._reconnect(now_s)
                wires = self._connections.wires
                if any(route not in self._routes or wires.get(route.address) is not at for at, route in asked.items()):
                    return

    def _take(self, wire: BrokerConnection, route: Route, outcome: bytes | Error) -> None:
        try:
            if isinstance(outcome, Error):
                raise outcome
            if doubts := self._validating.get(route.address):
                epoch_ends = read_epochs(self._queries(doubts), outcome, wire.version(EPOCH_END))
                for doubt, epoch_end in zip(doubts, epoch_ends, strict=True):
                    self._ends.validate(doubt, epoch_end)
                return
            offsets = route.read(outcome)
        except (BrokerUnavailable, ResponseError) as error:
            self._connections.drop(wire, error)
            return
        self._ends.take(route.indexes, offsets)
        self._answered.append(route)
        self._throttle_s = max(self._throttle_s, min(_LONGEST_THROTTLE_S, offsets.throttle_ms / 1000))

    # --- before a sample omits a partition ----------------------------------------------------------------------------

    def _awaits_election(self, silent: Sequence[int]) -> bool:
        """Extends the wait, once, for partitions whose leader may have acknowledged records after its last response."""
        indexes = self._ends.take_expired(silent)
        if not indexes or not self._settings.broker_timeout_s:
            return False

        asked = [self._ends.sources[index][::2] for index in indexes]
        question = OffsetsRequest(asked, of_replicas=True, client_id=self._metadata.client_id)
        highest = np.full(len(indexes), -1, np.int64)
        for offsets in self._ask_all(LIST_OFFSETS, question.request, question.read_version):
            highest = np.maximum(highest, np.where(offsets.error == 0, offsets.offset, -1))

        now_s = time.monotonic()
        if awaited := self._ends.extend(indexes, highest, now_s + self._settings.broker_timeout_s):
            names = few([str(Probe(*self._ends.sources[index][::2])) for index in awaited], _NAMED)
            self._warn("waiting for a leader election", now_s, partitions=names, for_s=self._settings.broker_timeout_s)
        return bool(awaited)

    def _finds_new_leader(self, silent: Sequence[int]) -> bool:
        """Returns whether a broker knows a new leader. The request follows the sample, and so any cause in it."""
        known, sources = self._cluster, self._ends.sources
        if known is None or not self._is_routed:
            return False

        names = {sources[index].topic for index in silent}
        request = partial(metadata_request, names, client_id=self._metadata.client_id)
        for reported in self._ask_all(METADATA, request, self._read_metadata):
            found = merged(known, reported)
            if elected(sources, silent, known, found):
                brokers, topics = known.brokers | found.brokers, known.topics | found.topics
                self._route(replace(known, brokers=brokers, topics=topics))
                return True
        return False

    def _ask_all[T](
        self, api: Api, encode: Callable[[int], bytes], decode: Callable[[bytes, int], T], only: Address | None = None
    ) -> list[T]:
        """Sends a request to each responsive broker, or to `only` one. Both functions take the request's version."""
        connections, began_s = self._connections, time.monotonic()
        wires = [wire for address, wire in connections.wires.items() if only in (None, address)]
        asked = [wire for wire in wires if connections.send(wire, lambda at: encode(at.version(api)))]

        # A broker that has just returned offsets is slow at worst. Any other may be unreachable.
        responsive = {route.address for route in self._answered}
        waits_s = {wire: self._settings.patience_s if wire.address in responsive else MOMENT_S for wire in asked}
        found = []
        for wire, outcome in self._responses(waits_s, began_s):
            try:
                if isinstance(outcome, Error):
                    raise outcome
                found.append(decode(outcome, wire.version(api)))
            except (BrokerUnavailable, ResponseError) as error:
                connections.drop(wire, error)
        return found

    def _responses(
        self, waits_s: dict[BrokerConnection, float], began_s: float
    ) -> Iterator[tuple[BrokerConnection, bytes | Error]]:
        while waits_s and not self._stopping.is_set():
            now_s, until_s = time.monotonic(), began_s + max(waits_s.values())
            for wire, outcome in receive_all(waits_s, min(until_s, now_s + _SLICE_S)).items():
                del waits_s[wire]
                yield wire, outcome
            if now_s >= until_s:
                return

    def _awaits_growth(self, now_s: float) -> bool:
        if self._expected is None:
            return False
        existing, growth = _NO_PROBES, self._growth
        for route in self._answered:
            if route.existing:
                existing |= route.existing
        if self._cluster is not None and self._cluster.is_redpanda:
            if (found := self._listed_probes()) is None:
                return True
            existing |= found

        overdue = growth.overdue
        is_held = growth.holds(existing, now_s)
        if growth.overdue is not overdue and (new := growth.overdue - overdue):
            structlog.get_logger().warning(
                "offset samples omit new partitions",
                partitions=few([str(probe) for probe in sorted(new)], _NAMED),
                reason=f"the job has not added them within {self._settings.longest_wait_s:g} s",
                effect="their events may come after their effects",
            )
        return is_held

    def _listed_probes(self) -> frozenset[Probe] | None:
        """Returns the probes that are in a broker's metadata, or None to hold the sample until one responds."""
        if not self._answered:  # The sample has no new offsets.
            return _NO_PROBES
        probes = [probe for route in self._routes for probe in route.probes]
        request = partial(metadata_request, {probe.topic for probe in probes}, client_id=self._metadata.client_id)
        for route in self._answered:
            for cluster in self._ask_all(METADATA, request, self._read_metadata, route.address):
                self._unlisted_s = math.inf
                return listed(probes, cluster)

        now_s = time.monotonic()
        self._unlisted_s = min(self._unlisted_s, now_s)
        if now_s - self._unlisted_s < self._settings.longest_wait_s:
            return None
        self._warn("offset samples may omit new partitions", now_s, effect="their events may follow their effects")
        return _NO_PROBES

    # --- leaders and connections --------------------------------------------------------------------------------------

    def _take_requests(self) -> None:
        """Applies the latest calls of `watch` and `expect`."""
        with self._lock:
            watched, self._watched = self._watched, None
            expected = self._next_expected

        if watched is not None:
            self._ends.watch(*watched)
            self._routes, self._is_routed = [], False
            self._refresh_backoff = Backoff()
            self._refresh_leaders()

        if expected is not self._expected:
            self._expected = expected
            if self._is_routed and self._cluster is not None:
                self._route(self._cluster)

    def _refresh_leaders(self) -> None:
        """Starts a request for the leaders. The result of an earlier one that is still running is ignored."""
        names = sorted({source.topic for source in self._ends.sources})
        request = partial(self._metadata.cluster, names, may_be_denied=self._may_be_denied)
        self._leader_refresh = Background(CALL_THREAD, request)

    def _reconnect(self, now_s: float) -> None:
        """Refreshes the leaders and opens missing connections, while a response is missing."""
        self._is_reconnecting = True
        if self._leader_refresh is None and now_s >= self._refresh_backoff.next_s:
            self._refresh_backoff.tried(now_s)
            self._refresh_leaders()
        self._connections.open_missing(self._addresses(now_s), now_s)

    def _is_overdue(self, now_s: float) -> bool:
        return now_s - self._incomplete_s >= min(_OVERDUE_S, self._settings.patience_s / 2)

    def _addresses(self, now_s: float) -> set[Address]:
        """Returns the brokers that need a connection. Any broker may hold a replica of a silent partition."""
        addresses = {route.address for route in self._routes}
        if self._cluster is not None and self._is_overdue(now_s):
            addresses.update(self._cluster.brokers.values())
        return addresses

    def _collect_calls(self, now_s: float) -> None:
        if self._leader_refresh is not None and self._leader_refresh.future.done():
            refresh, self._leader_refresh = self._leader_refresh, None
            try:
                cluster = merged(self._cluster, refresh.future.result())
            except (BrokerUnavailable, ResponseError, SettingsError) as error:
                self._connections.tolerate(error)
            else:
                self._refresh_at_s = time.monotonic() + refresh_interval_s(cluster)
                self._ends.denied = denied_topics(cluster)
                self._ends.confirm(self._route(cluster), refresh.started_at)
            self._connections.open_missing(self._addresses(now_s), now_s)
        self._connections.collect()

    def _route(self, cluster: Cluster) -> list[int]:
        """Sends the next requests to these leaders. Returns the indexes of the partitions of deleted topics."""
        sources, now_s = self._ends.sources, time.monotonic()
        if self._cluster is not None and self._cluster.topics != cluster.topics:
            self._ends.wait_again(elected(sources, range(len(sources)), self._cluster, cluster), now_s)
        self._cluster, self._is_routed = cluster, True

        found = routes(sources, cluster)
        probes = {} if self._expected is None else probes_by_leader(sources, found, self._expected)
        self._growth.probe([probe for own in probes.values() for probe in own])

        before, self._routes = {route.address: route for route in self._routes}, []
        for address, indexes in found.led.items():
            partitions = [sources[index] for index in indexes]
            led = [(name, number, cluster.topics[name].epoch(number)) for name, _, number in partitions]
            route, own = before.get(address), probes.get(address, [])
            if route is None or route.led != led or route.probes != own:
                route = Route(address, indexes, led, own, self._metadata.client_id)
            self._routes.append(route)
        self._connections.keep_only(self._addresses(now_s))
        return found.gone
