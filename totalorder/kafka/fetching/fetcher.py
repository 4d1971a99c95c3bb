"""Fills `Buffers` from the brokers. The caller's thread does all fetching and decoding, and only `wait` blocks.

A reply counts only if it answers what the partition needs now: the same topic id, leader epoch and offset. Any other is
dropped, which is always safe, because a broker sends the same records again until the requested offset changes. With
staggered fetches, a reply may also begin at an earlier offset. Only its new records count then.
"""

import math
import time
from collections.abc import Callable, Collection, Iterable

from kafka.errors import (
    CorruptRecordError,
    KafkaConnectionError,
    KafkaError,
    LogTruncationError,
    OffsetOutOfRangeError,
    RetriableError,
    for_code,
)

from totalorder.errors import BrokerUnavailable
from totalorder.kafka.base_transport import MANY_BYTES
from totalorder.kafka.connection.broker import Connector, wait_ready
from totalorder.kafka.connection.protocol import EPOCH_END, Address, EpochQuery, read_epochs
from totalorder.kafka.decoding.batches import UNPACKED_BYTES, Decoded, Part, batch_size, decode
from totalorder.kafka.decoding.damage import CorruptBatch, isolate
from totalorder.kafka.errors import ANSWER_S
from totalorder.kafka.fetching.buffers import Buffers, Flow
from totalorder.kafka.fetching.leaders import Leaders
from totalorder.kafka.fetching.limits import FetchLimits
from totalorder.kafka.fetching.link import Link
from totalorder.kafka.fetching.routes import Route, expected_id, is_transient, needs_check, route_of
from totalorder.kafka.fetching.session import BY_NAME, Entry, Reply, new_tuple
from totalorder.kafka.kafka_python.connections import SILENT_S
from totalorder.kafka.topic_ids import NamedPartition

_MIN_SHARE_BYTES = 20 << 10
"""A little more than the default batch size of Java's producer."""
_SLICE_LOG = ".slices"
"""The end of a slice log's name. It only affects the pace of fetches."""
_SESSION_CODES = (70, 71, 106)
"""The broker has evicted the session, or disagrees about its epoch or topic ids."""


class Fetcher:
    """Keeps one fetch in flight to each broker, or two if they are staggered.

    `confirm` is called with the topics whose records an old broker has returned by name, before they are used. It
    stops the partitions of recreated topics, and returns False if it could not check.
    """

    def __init__(
        self,
        buffers: Buffers,
        limits: FetchLimits,
        leaders: Leaders,
        connector: Connector,
        confirm: Callable[[Collection[str]], bool],
    ) -> None:
        self.buffers, self.limits = buffers, limits
        self._leaders, self._connector, self._confirm = leaders, connector, confirm
        self._cluster = leaders.cluster
        self.links: dict[Address, Link] = {}
        self.connections: list[Link] = []
        """The links, with those for staggered fetches."""
        self.missing: dict[str, float] = {}
        """Since when the metadata has lacked a topic, or shown another id for it."""
        self._known: dict[NamedPartition, Flow] = {}
        self._routes: dict[NamedPartition, Route] = {}
        """A known partition without a route waits for the next metadata."""
        self._troubles: dict[NamedPartition, tuple[float, str]] = {}
        """Since when and why no broker has served a partition."""
        self._behind: set[NamedPartition] = set()
        """The partitions that may have a backlog. They share the budget."""
        self._budget = limits.fetch_max_bytes
        self._joined_at = -math.inf
        self.has_passed_gap = False
        """Set when a partition has advanced without a record, as at the end of an aborted transaction."""

    def _list_connections(self) -> None:
        self.connections = [each for link in self.links.values() for each in (link, link.second) if each is not None]

    @property
    def _response_bytes(self) -> int:
        """The limit for one broker's response."""
        return max(1, self._budget // len(self.links))

    # --- requests -----------------------------------------------------------------------------------------------------

    def send(self, now: float, *, is_idle: bool) -> float:
        """Sends the requests that are due. Returns when to call again, unless a response arrives earlier."""
        self._apply_changes(now)
        due_at = math.inf
        for link in self.links.values():
            if not link.session.wanted and not link.unchecked:
                continue
            if now > link.expected_at + SILENT_S:  # If it is frozen, the cluster will name other leaders.
                self._leaders.refresh_soon()
            if link.is_in_flight or link.answer is not None:
                continue
            try:
                if (later := link.prepare(now)) is not None:
                    due_at = min(due_at, later)
                    continue
                if link.unchecked and link.wire is not None and not link.wire.supports(EPOCH_END):
                    for at, query in link.unchecked.items():
                        self._known[at].checked_epoch, self.buffers.changed[at] = query.current, None
                    link.unchecked, due_at = {}, now
                    continue
                hold = self.limits.hold(len(link.session.wanted), is_idle=is_idle, unchanged_s=now - self._joined_at)
                link.send_request(now, *hold, self._response_bytes)
            except BrokerUnavailable as error:
                self._lose(link, now, error.what)
                due_at = now
        for link in self.links.values() if self.limits.staggers else ():
            if link.stagger.delay_s < math.inf:
                due_at = min(due_at, link.repeat(now))
                self._list_connections()
        return due_at

    def _apply_changes(self, now: float) -> None:
        buffers = self.buffers
        if buffers.has_joined:
            buffers.has_joined, self._joined_at = False, now
        for at in buffers.changed:
            if (flow := buffers.flows.get(at)) is not self._known.get(at):
                self._reassign(at, flow, now)
        if self._cluster is not self._leaders.cluster:
            self._follow_metadata(now)
        if not buffers.changed:
            return
        share = max(_MIN_SHARE_BYTES, self._budget // max(1, len(self._behind)))
        for at in buffers.changed:
            if (route := self._routes.get(at)) is None:
                continue
            flow, link, entry = buffers.flows[at], self.links[route.address], None
            if needs_check(flow, route.leader_epoch) and flow not in buffers.failures:
                link.unchecked[at] = EpochQuery(*at, route.leader_epoch, flow.epoch)
            elif buffers.is_wanted(flow):
                size = min(self.limits.max_partition_fetch_bytes, max(share, flow.batch_bytes * 9 // 8))
                entry = new_tuple(Entry, (route.topic_id, route.leader_epoch, flow.fetched, size or 1))
            link.session.want(at, entry)
        buffers.changed.clear()

    def _reassign(self, at: NamedPartition, flow: Flow | None, now: float) -> None:
        self._set_route(at, None)
        self._leaders.topics[at.topic] += (flow is not None) - (at in self._known)
        self._troubles.pop(at, None)
        if flow is None:
            del self._known[at]
            self._behind.discard(at)
        else:
            self._known[at], flow.assigned_at = flow, now
            self._behind.add(at)
            self._route(flow, now)

    def _follow_metadata(self, now: float) -> None:
        former = self._cluster
        cluster = self._cluster = self._leaders.cluster
        at_leaders = sum(not route.is_follower for route in self._routes.values())
        if cluster == former and at_leaders == len(self._known) and not self.missing and not cluster.errors:
            return
        missing = {}
        for (name, _), flow in self._known.items():
            if name in cluster.errors and not is_transient(cluster.errors[name]):
                self.buffers.fail(flow, for_code(cluster.errors[name])(name))
            elif name in self._leaders.asked and expected_id(self.buffers, flow, cluster) is None:
                missing[name] = self.missing.get(name, now)
                self._leaders.refresh_soon()  # The route stays, because this broker may only be lagging.
            else:
                self._route(flow, now)
        self.missing = missing
        for address in self.links.keys() - cluster.brokers.values():
            if all(route.address != address for route in self._routes.values()):
                self.links.pop(address).close()
                self._list_connections()

    def _route(self, flow: Flow, now: float) -> None:
        if (route := route_of(self.buffers, flow, self._leaders.cluster, now)) is None:
            self._retry(flow, now, "it has no leader")
        else:
            self._set_route(flow.at, route)

    def _set_route(self, at: NamedPartition, route: Route | None) -> None:
        if route == self._routes.get(at):
            return
        if (former := self._routes.get(at)) is not None:
            self.links[former.address].session.want(at, None)
            self.links[former.address].unchecked.pop(at, None)
            del self._routes[at]
        if route is not None:
            if route.address not in self.links:
                self.links[route.address] = Link(route.address, self._connector, self.limits)
                self._list_connections()
            if at in self._troubles:  # Only the first response of a session is sure to report on every partition.
                self.links[route.address].session.restart()
            self._routes[at], self.buffers.changed[at] = route, None

    def _retry(self, flow: Flow, now: float, reason: str) -> None:
        """Fetches the partition again, from its leader, after the next metadata response."""
        self._set_route(flow.at, None)
        self._troubles[flow.at] = self._troubles.get(flow.at, (now,))[0], reason
        flow.replica_until = -math.inf
        self._leaders.refresh_soon()

    def _lose(self, link: Link, now: float, reason: str) -> None:
        """Handles a failed connection. Its partitions stay until the metadata names another leader."""
        link.fail(now, reason)
        if link is not self.links.get(link.address):
            return
        for at in link.session.wanted:
            self._known[at].replica_until = -math.inf
        self._leaders.refresh_soon()

    # --- responses ----------------------------------------------------------------------------------------------------

    def receive(self, ready: Collection[int], now: float) -> None:
        """Reads from the connections that `wait` has returned."""
        for link in self.connections:
            if link.wire is not None and link.wire.is_in_flight:
                try:
                    (link.receive if link.wire.fileno() in ready else link.check_timeout)(now)
                except BrokerUnavailable as error:
                    self._lose(link, now, error.what)

    def handle_responses(self, now: float) -> None:
        """Decodes the responses, once all earlier blocks are taken or paused. So each partition gets its turn."""
        if self.buffers.ready:
            return
        for link in self.connections:
            if link.answer is None:
                continue
            self._apply_changes(now)
            answer, link.answer = link.answer, None
            if answer is not None:
                (self._handle_epochs if link.queries else self._handle_fetch)(link, answer, now)

    def _handle_epochs(self, link: Link, answer: memoryview, now: float) -> None:
        assert link.wire is not None
        ends = read_epochs(link.queries, bytes(answer), link.wire.version(EPOCH_END))
        for query, end in zip(link.queries, ends, strict=True):
            at = NamedPartition(query.topic, query.partition)
            if link.unchecked.get(at) != query:
                continue
            del link.unchecked[at]
            flow = self._known[at]
            if end.error:
                self._handle_error(flow, end.error, now)
                continue
            if end.offset < flow.fetched:
                self.buffers.rewind(flow)
            if end.offset < flow.fetched:
                self.buffers.fail(flow, LogTruncationError({at: None}))
            else:
                flow.epoch, flow.checked_epoch, self.buffers.changed[at] = end.epoch, query.current, None

    def _handle_fetch(self, link: Link, answer: memoryview, now: float) -> None:
        throttle_ms, error, replies = link.session.read(answer)
        if error:
            if error not in _SESSION_CODES or link.failures:
                self._lose(link, now, f"a fetch failed with {for_code(error).__name__}")
            else:
                link.failures = 1
            return
        link.failures, link.ready_at = 0, now + throttle_ms / 1000
        filled, record_bytes, has_whole_batch = [], 0, False
        for reply in replies:
            if size := reply.end - reply.begin:
                filled.append(reply)
                record_bytes += size
                has_whole_batch = has_whole_batch or batch_size(answer, reply.begin) <= size
        link.note_response(record_bytes)
        if filled and link.session.version == BY_NAME:
            if not self._confirm({reply.at.topic for reply in filled}):
                return
            self._apply_changes(now)
        served = [reply for reply in replies if self._is_served(link, reply, now)]
        if not served:
            if link is not self.links.get(link.address) and any(one.error or one.replica >= 0 for one in replies):
                link.note_refusal(now)
            return
        first = served[0]
        # A broker sends at least one whole batch, whatever the limits.
        if not has_whole_batch:
            self._refuse(self._known[first.at], "is truncated")
        elif first.end - first.begin > first.entry.max_bytes:
            self._make_room(link, first.end - first.begin)
        elif self._behind:
            self._widen_skipped(link, filled, self._response_bytes - len(answer))
        records, has_more = self._keep(answer, served)
        if not has_more and len(answer) < MANY_BYTES:
            self._pause(link, now, records, has_slice=any(reply.at.topic.endswith(_SLICE_LOG) for reply in served))

    def _pause(self, link: Link, now: float, records: int, *, has_slice: bool) -> None:
        link.pause(now, records, has_slice=has_slice)

    def _is_served(self, link: Link, reply: Reply, now: float) -> bool:
        """Returns whether the reply has batches to decode, and handles it otherwise."""
        at, entry = reply.at, reply.entry
        route = self._routes.get(at)
        if route is None or route.address != link.address:
            return False
        if route.topic_id != entry.topic_id or route.leader_epoch != entry.leader_epoch:
            return False
        flow = self._known[at]
        if flow.fetched < entry.offset or not self.buffers.accepts(flow):
            return False
        if (second := self.links[link.address].second) is link or flow.fetched > entry.offset:
            is_staggered = second is not None and link.asked_at > flow.assigned_at
            if not is_staggered or reply.error or reply.end == reply.begin:
                return False
        if reply.error:
            if link.asked_at >= flow.assigned_at:  # An older error may be out of date.
                self._handle_error(flow, reply.error, now)
            return False
        self._troubles.pop(at, None)
        if reply.end > reply.begin:
            return True
        if reply.replica >= 0:
            flow.replica, flow.replica_until = reply.replica, now + self.limits.metadata_max_age_ms / 1000
            self._route(flow, now)
            if self._routes.get(at) == route:
                self._retry(flow, now, "its preferred replica is unknown")
        elif reply.stable_offset > flow.fetched:
            self._behind.add(at)
        else:
            self._behind.discard(at)
        return False

    def _keep(self, answer: memoryview, replies: list[Reply]) -> tuple[int, bool]:
        """Decodes and buffers the replies. Returns the number of records, and whether the broker has more."""
        parts = [new_tuple(Part, (reply.begin, reply.end, reply.entry.offset, reply.aborted)) for reply in replies]
        records, size, has_more = 0, 0, False
        for number, decoded in enumerate(decode(answer, parts, checks_names=self.limits.checks_names)):
            reply, damage_end = replies[number], 0
            if decoded.fault:
                decoded, damage_end = self._isolate(bytes(answer), parts[number])
            whole, offset, epoch, fault, has_holes = decoded
            flow, block = self._known[reply.at], whole
            if offset < flow.fetched:
                continue
            was_faulty, flow.was_faulty = flow.was_faulty, bool(fault)
            if fault and not was_faulty:  # It may be damage in transit, so fetch the same offsets once more.
                continue
            # Decoding from `flow.fetched` instead could miss the marker that ends an aborted transaction.
            if whole is not None and reply.entry.offset < flow.fetched:
                block = whole[whole.count_below(flow.fetched) :] or None
            flow.batch_bytes, self.buffers.changed[reply.at] = batch_size(answer, reply.begin), None
            flow.stable_offset = reply.stable_offset
            if offset > flow.fetched:
                flow.epoch, flow.checked_epoch = epoch, reply.entry.leader_epoch
                self.buffers.keep(flow, block, offset)
                if has_holes:
                    self.buffers.holes_below[flow.partition] = offset
                self.has_passed_gap |= block is None
            if block is not None:
                records += block.count
                size += len(block.data)
            if fault:
                self._refuse(flow, fault, damage_end)
            if offset < reply.stable_offset:
                self._behind.add(reply.at)
                has_more = True
            else:
                self._behind.discard(reply.at)
        if size > MANY_BYTES:  # Ask for no more than will be decompressed.
            self._budget = min(self.limits.fetch_max_bytes, UNPACKED_BYTES // 2 * len(answer) // size)
        return records, has_more

    def _isolate(self, answer: bytes, part: Part) -> tuple[Decoded, int]:
        """Returns the intact start of a part that has a fault, and the offset after the damage."""
        return isolate(answer, part, lambda piece: decode(answer, [piece], checks_names=self.limits.checks_names)[0])

    def _make_room(self, link: Link, batch_bytes: int) -> None:
        """Only one partition of a response may exceed its limit, so the others with a backlog get a larger one."""
        for at in self._behind & link.session.wanted.keys():
            self._known[at].batch_bytes, self.buffers.changed[at] = batch_bytes, None

    def _widen_skipped(self, link: Link, filled: list[Reply], room: int) -> None:
        """Lifts the limits of the partitions with a backlog that got nothing, although their shares would have fitted.

        A broker may read only one partition from tiered storage for each fetch, and shares would then waste the budget.
        """
        limit, sent = self.limits.max_partition_fetch_bytes, link.session.sent
        for at in (self._behind & sent.keys()) - {reply.at for reply in filled}:
            if sent[at].max_bytes < min(limit, room):
                self._known[at].batch_bytes, self.buffers.changed[at] = limit, None

    def _handle_error(self, flow: Flow, code: int, now: float) -> None:
        is_out_of_range = code == OffsetOutOfRangeError.errno
        if is_out_of_range and not self._routes[flow.at].is_follower:
            self.buffers.fail(flow, OffsetOutOfRangeError({flow.at: flow.fetched}))
        elif code == CorruptRecordError.errno:
            self._refuse(flow, "is corrupt on the broker")
        elif is_out_of_range or is_transient(code):
            self._retry(flow, now, for_code(code).__name__)
        else:
            self.buffers.fail(flow, for_code(code)(flow.at.topic))

    def _refuse(self, flow: Flow, fault: str, end: int = 0) -> None:
        offsets = range(flow.fetched, max(end, flow.fetched + 1))
        self.buffers.fail(flow, CorruptBatch(*flow.at, offsets, fault))

    # --- health -------------------------------------------------------------------------------------------------------

    def trouble(self, now: float) -> KafkaError | None:
        """Returns why some partition cannot be fetched, unless that has only just begun."""
        for (host, port), link in self.links.items():
            if link.session.wanted or link.unchecked:
                if link.failures > 1:
                    return KafkaConnectionError(link.reason)
                if now > link.expected_at + ANSWER_S:
                    return KafkaConnectionError(f"the broker at {host}:{port} does not respond")
        for at, (since, reason) in self._troubles.items():
            if now > since + ANSWER_S and self.buffers.is_wanted(self._known[at]):
                return RetriableError(f"{at.topic}[{at.partition}] cannot be fetched: {reason}")
        return None

    def reset(self) -> None:
        """Closes the connections and forgets all but the positions, their epochs and their errors."""
        while self.links:
            self.links.popitem()[1].close()
        self._list_connections()
        self._known, self._routes, self._troubles, self._behind = {}, {}, {}, set()
        for at, flow in self.buffers.flows.items():
            self.buffers.changed[at] = None
            if flow.blocks or flow not in self.buffers.failures:
                self.buffers.rewind(flow)


def wait(fetchers: Iterable[Fetcher], timeout_s: float) -> Collection[int]:
    """Waits until a broker sends something, and returns the file descriptors that are ready. It changes nothing."""
    wires = [link.wire for fetcher in fetchers for link in fetcher.connections if link.wire and link.wire.is_in_flight]
    if not wires and timeout_s > 0:
        time.sleep(timeout_s)  # poll() would round up to a millisecond.
    return wait_ready(wires, timeout_s) if wires else ()
