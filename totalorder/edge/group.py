"""`EdgeGroup`, the asyncio API of a member."""

import asyncio
import contextlib
import os
from collections.abc import AsyncIterator, Iterable
from pathlib import Path
from typing import Any, Literal, Self

from totalorder.common.user_input import format_address, parse_address, user_path
from totalorder.edge.core.events import MAX_VALUE_BYTES, EdgeEvent, Missed, Place, StoredEvent, Vector
from totalorder.edge.core.member import Member, MemberSettings
from totalorder.edge.core.messages import ROUND_S
from totalorder.edge.faults import Faults
from totalorder.edge.node import Node, UplinkRunner
from totalorder.edge.settings import NodeSettings, check_member, check_name, check_range
from totalorder.errors import EventsLost, LimitExceeded, SettingsError

_REPLAY_BATCH = 256


class EdgeGroup:
    """One member of a group of processes that publish and read events in one order, without a broker.

    Open it with `async with`. Iterating over it yields each `EdgeEvent` of the group, including this member's own, and
    a `Missed` for events that can no longer be fetched. Use it from one event loop.

    Args:
        name: The group's name, which all members share.
        key: The group's key as text, or the `pathlib.Path` of a key file. A file is read again every second.
        dir: The directory for this member's journal. It is created if necessary, and must not be shared.
        listen: The local UDP address, as "HOST:PORT". Port 0 picks a free port.
        join: The addresses of some other members. One that responds is enough.
        member: This member's name in the status and in the gateway election. The default is "HOSTNAME:PORT".
        uplink: An `Uplink`, which makes this member a candidate for writing the group's events to Kafka.
        start: Where a member with a new journal starts: "now", or "earliest" for all that the group still has.
        deliver: False for a member that does not read events. Otherwise the journal keeps them until `ack`.
        hold: How many rounds of 20 ms an event waits for earlier ones. A shorter hold makes more events late.
        retention_s: How long the journal keeps events for other members and for `replay`, in seconds of running time.
        journal_mb: The journal's size in MiB at which it drops retained events early, or else makes `publish` wait.
        forget_uplink: Stop keeping events for Kafka, in a group whose uplink was removed for good.
        faults_file: A JSON file with the fields of `Faults`, for drills. It is read again every 100 ms.

    Raises:
        SettingsError: An argument is invalid.
    """

    def __init__(
        self,
        name: str,
        *,
        key: str | bytes | os.PathLike[str],
        dir: str | os.PathLike[str],  # noqa: A002
        listen: str = "0.0.0.0:7470",
        join: str | Iterable[str] = (),
        member: str | None = None,
        uplink: UplinkRunner | None = None,
        start: Literal["now", "earliest"] = "now",
        deliver: bool = True,
        hold: int = 8,
        retention_s: float = 3600,
        journal_mb: float = 256,
        forget_uplink: bool = False,
        faults_file: str | os.PathLike[str] | None = None,
    ) -> None:
        if start not in ("now", "earliest"):
            raise SettingsError(f"Invalid start: {start!r:.80}", remedy="Use 'now' or 'earliest'.")
        if uplink is not None and not callable(getattr(uplink, "run", None)):
            raise SettingsError(f"Invalid uplink: {uplink!r:.80}", remedy="Pass Uplink(topic, bootstrap_servers=...).")
        if uplink is not None and forget_uplink:
            raise SettingsError("Conflicting settings: a member with an uplink cannot forget it", remedy="Remove one.")
        seeds = [part for text in ([join] if isinstance(join, str) else join) for part in str(text).split(",")]
        settings = NodeSettings(
            group=check_name("group name", name, 64),
            key=user_path(Path(key)).absolute() if isinstance(key, os.PathLike) else key,
            directory=user_path(Path(dir)).absolute(),
            listen=parse_address("listen", listen),
            join=[parse_address("join", seed, min_port=1) for seed in seeds],
            member=MemberSettings(
                name="" if member is None else check_member(member),
                hold=int(check_range("hold", hold, 1, 100, whole=True)),
                retention_rounds=round(check_range("retention_s", retention_s, 1, 10**9) / ROUND_S),
                journal_bytes=round(check_range("journal_mb", journal_mb, 1, 10**6) * 2**20),
                deliver=deliver,
                from_earliest=start == "earliest",
                has_uplink=uplink is not None,
                forget_uplink=forget_uplink,
            ),
            faults_file=None if faults_file is None else user_path(Path(faults_file)).absolute(),
        )
        self._node = Node(settings, uplink, self._wake)
        self._loop: asyncio.AbstractEventLoop | None = None
        self._arrived = asyncio.Event()
        self._closed = False

    def __repr__(self) -> str:
        return f"EdgeGroup({self._node.settings.group!r}, dir={str(self._node.settings.directory)!r})"

    async def __aenter__(self) -> Self:
        """Open the journal and join the group. If no member responds within 2 s, this one starts alone.

        Raises:
            SettingsError: The key is invalid, or this object was opened before.
            StoreUnavailable: The directory is in use or cannot be written.
            StateError: The journal is damaged, or belongs to another group or version.
            EnvironmentProblem: The listen address cannot be used.
        """
        if self._loop is not None:
            raise SettingsError("Edge group was already opened", remedy="Create a new EdgeGroup to join again.")
        self._loop = asyncio.get_running_loop()
        self._node.start()
        try:
            await asyncio.wrap_future(self._node.started)
        except BaseException:
            await self._stop()
            raise
        return self

    async def __aexit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        await (self.close() if error is None else self._stop())

    async def close(self) -> None:
        """Leave the group, after waiting up to 2 s for a peer to confirm this member's events. Iteration then ends.

        Raises:
            Error: The member had stopped because of this error.
        """
        await self._stop()
        if self._node.error is not None:
            raise self._node.error

    async def _stop(self) -> None:
        if self._loop is not None:
            self._closed = True
            self._arrived.set()
            self._node.close()
            await asyncio.wrap_future(self._node.stopped)

    def _wake(self) -> None:
        assert self._loop is not None, "the node runs only after the group was opened"
        with contextlib.suppress(RuntimeError):  # The event loop may have been closed without closing the group.
            self._loop.call_soon_threadsafe(self._arrived.set)

    def _opened(self) -> Node:
        if not self._node.started.done():
            raise SettingsError("Edge group is not open", remedy="Use it inside `async with EdgeGroup(...) as group`.")
        if self._closed or self._node.stopped.done():
            raise self._node.failure()
        return self._node

    @property
    def address(self) -> str:
        """The address that this member listens on, as "IP:PORT"."""
        return format_address(self._opened().network.address)

    async def publish(self, topic: str, value: bytes) -> Place:
        """Publish an event to all members, and return when it is synced to this member's disk.

        Calls take effect in the order in which they start, and concurrent calls share a sync. This waits while the
        journal is full. A call that is cancelled or that fails with a disk error may still have published its event.

        Args:
            topic: A label of up to 249 ASCII letters, digits, ".", "_" or "-".
            value: Up to 64 KiB.

        Returns:
            The event's place.

        Raises:
            LimitExceeded: The value is too large.
            SettingsError: The topic is invalid, or the value is not bytes.
            StoreUnavailable: The journal cannot be written. The member has stopped.
        """
        check_name("topic", topic, 249)
        if not isinstance(value, bytes | bytearray | memoryview):
            raise SettingsError(
                f"Invalid value: expected bytes, got {type(value).__name__}", remedy="Encode it, as in text.encode()."
            )
        value = bytes(value)
        if len(value) > MAX_VALUE_BYTES:
            raise LimitExceeded(
                f"Event is too large: it has {len(value):,} bytes, and the limit is {MAX_VALUE_BYTES:,}",
                remedy="Split it, or publish a reference to it.",
            )
        return await asyncio.wrap_future(self._opened().publish(topic, value))

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> EdgeEvent | Missed:
        """Return the next delivery. Cancelling this call loses nothing."""
        while not self._closed:
            node = self._opened()
            if not node.settings.member.deliver:
                raise SettingsError("Cannot read events: the group was opened with deliver=False")
            if node.inbox:
                item = node.inbox.popleft()
                node.handed = item.number
                return item
            self._arrived.clear()
            await self._arrived.wait()
        raise StopAsyncIteration

    async def ack(self, event: EdgeEvent | Missed) -> None:
        """Acknowledge this delivery and all earlier ones, so that they are not delivered again after a restart.

        This does not wait for the disk. The acknowledgement is durable within about 120 ms, and when the group closes.

        Raises:
            SettingsError: The event did not come from iterating over this group.
        """
        node = self._opened()
        if not isinstance(event, EdgeEvent | Missed) or not 0 < event.number <= node.handed:
            raise SettingsError(
                "Cannot acknowledge: this group has not delivered the event",
                remedy="Acknowledge only what `async for` yields. Replayed events need no acknowledgement.",
            )
        node.acked = max(node.acked, event.number)

    async def replay(self, after: Place | None = None) -> AsyncIterator[EdgeEvent]:
        """Yield the journal's events sorted by place, up to what this member has delivered so far.

        Members that have the same events replay the same sequence, whichever of them were late. Events that the
        iteration has not yielded yet are left out, so an application can rebuild its state and then continue.

        Args:
            after: Start after this place. None starts at the oldest event that the journal still has.

        Raises:
            EventsLost: The journal has deleted events that the replay would have to include.
        """
        if after is not None and not isinstance(after, Place):
            raise SettingsError(f"Invalid place: {after!r:.80}", remedy="Pass an event's place, or Place.parse(text).")
        node, handed = self._opened(), self._node.handed

        def bounds(member: Member) -> tuple[Vector | None, Vector]:
            member.delay_trimming()
            sources, until = member.log.sources, member.seen_vector(handed)
            if after is None:
                return {source: state.floor for source, state in sources.items()}, until
            lost = any(s.floor and (s.floor_time, s.source, s.floor) > after for s in sources.values())
            return None if lost else member.log.vector_at(after), until

        def batch(member: Member) -> list[StoredEvent] | None:
            if cursor is None or any(cursor[s] < min(member.log.sources[s].floor, last) for s, last in until.items()):
                return None
            return member.replay(cursor, until, _REPLAY_BATCH)

        cursor, until = await asyncio.wrap_future(node.call(bounds))
        while (events := await asyncio.wrap_future(node.call(batch))) != []:
            if events is None or cursor is None:
                raise EventsLost(
                    f"Cannot replay: the journal has deleted events after {after or 'the start of the replay'}",
                    remedy="Replay from a later place, or raise retention_s and journal_mb.",
                )
            for place, topic, value, _ in events:
                cursor[place.source] = place.sequence
                yield EdgeEvent(place=place, topic=topic, value=value)

    async def uplinked(self, place: Place) -> None:
        """Wait until the event at this place is in Kafka. That lasts as long as no gateway can reach Kafka.

        Raises:
            Error: This member's own uplink has stopped because of this error.
        """
        if not isinstance(place, Place):
            raise SettingsError(f"Invalid place: {place!r:.80}", remedy="Pass what `publish` returned.")
        await asyncio.wrap_future(self._opened().uplinked(place))

    async def status(self) -> dict[str, Any]:
        """Return what `totalorder edge status --json` shows: members, gateway, counters and problems."""
        node = self._opened()
        return await asyncio.wrap_future(node.call(lambda _: node.monitor.status()))

    def set_faults(self, faults: Faults) -> None:
        """Drop datagrams on purpose from now on, for a test or drill. `Faults()` ends that."""
        self._opened().network.set_faults(faults)
