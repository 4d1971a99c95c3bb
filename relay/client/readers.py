"""`RelayReader` and `AsyncRelayReader`: the order of a domain, read through relays instead of from Kafka."""

import asyncio
import inspect
import ssl
import threading
import time
from collections import deque
from collections.abc import Awaitable, Callable, Iterable
from contextlib import aclosing, suppress
from datetime import datetime
from typing import Any, Generic, Literal, Self, cast

from totalorder.errors import Error, SettingsError
from totalorder.relay.client.inbox import Inbox
from totalorder.relay.client.stream import Connector, Update, endpoint, follow
from totalorder.subscriber import Event, EventBatch, LivePosition, Position
from totalorder.subscriber.event import Handed
from totalorder.subscriber.start import Start, Until, check_start, check_until
from totalorder.subscriber.validation import (
    check_choice,
    check_count,
    check_deserializer,
    check_seconds,
    check_timeout,
    checked_topics,
)

Token = str | Callable[[], str | Awaitable[str]] | None

_READ_AHEAD = 4
_ITERATE_S = 0.25


class _ReaderBase(Generic[Handed]):
    """The state that both readers share. `_receive` runs on an event loop, and the rest in the caller's thread."""

    def __init__(
        self,
        topics: Iterable[str] | None = None,
        *,
        relays: Iterable[str],
        where: str | None = None,
        start: Start = "now",
        until: Until = None,
        token: Token = None,
        on_lost: Literal["fail", "skip"] = "fail",
        outage_timeout_s: float = 60.0,
        deserializer: Callable[[Event], Any] | None = None,
        tls: ssl.SSLContext | None = None,
    ) -> None:
        check_start(start, "earliest", "now")
        check_until(until)
        if isinstance(start, LivePosition) or isinstance(until, LivePosition):
            raise SettingsError(
                "A relay does not accept the position of a live event",
                remedy="Start a Reader there, and pass its `position`, which is the same point",
            )
        check_choice("on_lost", on_lost, "fail", "skip")
        check_seconds("outage_timeout_s", outage_timeout_s)
        check_deserializer(deserializer)
        addresses = [relays] if isinstance(relays, str) else list(relays)
        if not addresses:
            raise SettingsError("No relay was given", remedy='Use relays=["ws://127.0.0.1:8470"]')
        for address in addresses:
            endpoint(address)
        if not isinstance(where, str | None):
            raise SettingsError(f"Invalid filter: {where!r}", remedy='Use a string, such as "amount > 100"')
        if not (token is None or isinstance(token, str) or callable(token)):
            raise SettingsError("Invalid token type", remedy="Use a string, or a function that returns one")
        self._topics = None if topics is None else checked_topics(topics)
        self._where, self._start, self._until, self._token = where, start, until, token
        self._skips_lost, self._deserializer = on_lost == "skip", deserializer
        self._connector = Connector(relays=addresses, token=self._get_token, tls=tls, outage_timeout_s=outage_timeout_s)
        self._updates: deque[Update] = deque()
        self._opened: Inbox | None = None
        self._failure: Exception | None = None
        self._relay: str | None = None
        self._stopped = self._closed = False
        self._begin()

    def _begin(self) -> None:
        raise NotImplementedError

    def _wake(self) -> None:
        raise NotImplementedError

    async def _get_token(self) -> str | None:
        token = self._token() if callable(self._token) else self._token
        token = await token if inspect.isawaitable(token) else token
        if not isinstance(token, str | None):
            raise SettingsError(f"The token function returned a {type(token).__name__}", remedy="Return a string")
        return token

    async def _receive(self) -> None:
        self._loop, self._room = asyncio.get_running_loop(), asyncio.Event()
        try:
            until = await self._find_until()
            async with aclosing(follow(self._connector, self._topics, self._where, _text(self._start))) as updates:
                async for update in updates:
                    self._relay = update.relay
                    if self._opened is None:
                        self._opened = self._new_inbox(update.position, until)
                    else:
                        self._updates.append(update)
                    self._wake()
                    if until is not None and update.position >= until:
                        return
                    while len(self._updates) >= _READ_AHEAD:
                        await self._room.wait()
                        self._room.clear()
        except Exception as error:
            self._failure = error
            self._wake()

    async def _find_until(self) -> Position | None:
        if self._until is None or isinstance(self._until, Position):
            return self._until
        async with aclosing(follow(self._connector, self._topics, self._where, _text(self._until))) as updates:
            return (await anext(updates)).position

    def _new_inbox(self, start: Position, until: Position | None) -> Inbox:
        if until is not None:
            until.check_order(start)
        if isinstance(self._start, Position) and isinstance(self._until, Position) and self._until < self._start:
            raise SettingsError(f"until is before start: {self._until} < {self._start}", remedy="Swap them")
        return Inbox(start, until, skips_lost=self._skips_lost, deserializer=self._deserializer)

    @property
    def _inbox(self) -> Inbox:
        if self._opened is None:
            raise Error("The reader is not started", remedy="Use `async with`, or call `await reader.start()`")
        return self._opened

    def _can_return(self) -> bool:
        """Move updates to the inbox, and return whether a poll is over. Events come before a later error."""
        if self._closed:
            raise Error("The reader is closed", remedy="Create a new one that starts at the last position")
        inbox, failure = self._inbox, self._failure
        while not inbox and self._updates:
            # The update is removed last, so that a KeyboardInterrupt here cannot lose it.
            inbox.add(self._updates[0])
            self._updates.popleft()
            with suppress(RuntimeError):  # The loop has ended.
                self._loop.call_soon_threadsafe(self._room.set)
        if not inbox and failure is not None:
            raise failure
        return bool(inbox) or inbox.finished or self._stopped

    def _take(self) -> Handed | None:
        return cast("Handed", self._inbox.take()) if self._inbox else None

    @property
    def position(self) -> Position:
        """The position of the last event that was delivered or, before the first, where reading started."""
        return self._inbox.position

    @property
    def frontier(self) -> Position:
        """The position up to which all events were delivered. It also advances while no event matches."""
        return self._inbox.frontier

    @property
    def finished(self) -> bool:
        """Whether all events up to `until` were delivered."""
        return self._inbox.finished

    @property
    def relay(self) -> str | None:
        """The address of the relay that sent the latest frame."""
        return self._relay

    @property
    def stopped(self) -> bool:
        """Whether `stop` was called."""
        return self._stopped

    def stop(self) -> None:
        """End the iteration after the current event. A signal handler or another thread may call this."""
        self._stopped = True

    def __repr__(self) -> str:
        topics = "all topics" if self._topics is None else ", ".join(self._topics)
        state = "closed" if self._closed else "not started" if self._opened is None else f"at {self.position}"
        return f"<{type(self).__name__} of {topics}: {state}>"


class RelayReader(_ReaderBase[Handed]):
    """Reads events through relays, in the same order and with the same positions as a `Reader`.

        with RelayReader(["orders"], relays=["wss://relay-1.example"], where="amount > 100") as reader:
            for event in reader:
                print(event.position, event.value)

    If its relay dies, stalls or lags, the reader resumes at another one; no event is missed or repeated. It needs no
    access to Kafka. Use it from one thread, except for `stop`.

    Args:
        topics: The topics, or None for all topics of a relay that serves the whole domain.
        relays: The addresses of one or more relays, as `ws`, `wss`, `http` or `https` URLs.
        where: A content filter, which the relay applies.
        start: "now", "earliest", a Position after which to start, or a datetime with a time zone.
        until: "now", a Position with which to end, a past datetime before which to end, or None to read for ever.
        token: A JSON Web Token, or a function that returns one. The function is called for each connection, so it
            can renew an expired token. It runs in the reader's background thread.
        on_lost: "fail" raises EventsLost at events that Kafka has deleted. "skip" delivers a `Lost` in their place.
        outage_timeout_s: How long to retry when no relay serves the reader. The first connection is retried for 3 s.
        deserializer: A function that computes `event.payload`.
        tls: The TLS settings for `wss`, for example with a private certificate authority.

    Raises:
        SettingsError: An argument is invalid, a topic is not served, or the position belongs to another order.
        AccessDenied: The token is missing or invalid, or does not allow the topics.
        EventsLost: The position has expired, or an event was deleted. A poll may raise this too.
        RelayUnavailable: No relay served the reader in time. A poll may raise this too.
    """

    def _begin(self) -> None:
        self._arrived, self._closing = threading.Event(), threading.Event()
        self._cancel: Callable[[], object] = lambda: None
        self._thread = threading.Thread(target=lambda: asyncio.run(self._run()), name="relay-client", daemon=True)
        self._thread.start()
        try:
            self._arrived.wait()
            if self._opened is None:
                assert self._failure is not None
                raise self._failure
        except BaseException:
            self.close()
            raise

    async def _run(self) -> None:
        loop, task = asyncio.get_running_loop(), asyncio.create_task(self._receive())
        self._cancel = lambda: loop.call_soon_threadsafe(task.cancel)
        if self._closing.is_set():
            task.cancel()
        await asyncio.wait([task])

    def _wake(self) -> None:
        self._arrived.set()

    def _wait(self, timeout_s: float) -> None:
        check_timeout(timeout_s)
        deadline = time.monotonic() + timeout_s
        while not self._can_return() and (remaining := deadline - time.monotonic()) > 0:
            self._arrived.wait(min(remaining, _ITERATE_S))
            self._arrived.clear()

    def poll(self, timeout_s: float = 0.0) -> Handed | None:
        """Return the next event, or None if none arrives within `timeout_s` or all were read."""
        self._wait(timeout_s)
        return self._take()

    def poll_batch(self, max_events: int = 1_000, timeout_s: float = 0.0) -> EventBatch[Handed]:
        """Return at most `max_events` events as soon as there is one, or an empty batch where `poll` returns None."""
        check_count("max_events", max_events)
        self._wait(timeout_s)
        return self._inbox.take_batch(max_events)

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> Handed:
        while not (self._stopped or self._closed or self.finished):
            if (event := self.poll(_ITERATE_S)) is not None:
                return event
        raise StopIteration

    def close(self) -> None:
        """Close the connection. Closing again has no effect."""
        self._closed = True
        self._closing.set()
        with suppress(RuntimeError):  # The loop has ended.
            self._cancel()
        self._thread.join(5)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


class AsyncRelayReader(_ReaderBase[Handed]):
    """A `RelayReader` for asyncio, with the same arguments and errors. It uses no thread.

        async with AsyncRelayReader(["orders"], relays=["wss://relay-1.example"]) as reader:
            async for event in reader:
                print(event.position, event.value)

    `token` may be a coroutine function. Cancelling a poll loses no event.
    """

    def _begin(self) -> None:
        self._arrived = asyncio.Event()
        self._task: asyncio.Task[None] | None = None

    def _wake(self) -> None:
        self._arrived.set()

    async def start(self) -> None:
        """Connect and find the start position. `async with` calls this."""
        if self._task is not None or self._closed:
            raise Error("The reader was already started or closed", remedy="Create a new one")
        self._task = asyncio.create_task(self._receive())
        try:
            await self._arrived.wait()
            if self._opened is None:
                raise self._failure or Error("The reader was closed while it started")
        except BaseException:
            await self.close()
            raise

    async def _wait(self, timeout_s: float) -> None:
        check_timeout(timeout_s)
        deadline = time.monotonic() + timeout_s
        if not self._inbox:
            await asyncio.sleep(0)  # The receiving task needs a turn even if the caller never waits.
        while not self._closed and not self._can_return() and (remaining := deadline - time.monotonic()) > 0:
            self._arrived.clear()
            with suppress(TimeoutError):
                async with asyncio.timeout(min(remaining, _ITERATE_S)):
                    await self._arrived.wait()

    async def poll(self, timeout_s: float = 0.0) -> Handed | None:
        """Return the next event, or None if none arrives within `timeout_s` or all were read."""
        self._can_return()
        await self._wait(timeout_s)
        return self._take()

    async def poll_batch(self, max_events: int = 1_000, timeout_s: float = 0.0) -> EventBatch[Handed]:
        """Return at most `max_events` events as soon as there is one, or an empty batch where `poll` returns None."""
        check_count("max_events", max_events)
        self._can_return()
        await self._wait(timeout_s)
        return self._inbox.take_batch(max_events)

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Handed:
        while not (self._stopped or self._closed or self.finished):
            if (event := await self.poll(_ITERATE_S)) is not None:
                return event
        raise StopAsyncIteration

    async def close(self) -> None:
        """Close the connection. Closing again has no effect."""
        self._closed = True
        self._wake()
        if self._task is not None:
            self._task.cancel()
            await asyncio.wait([self._task])

    async def __aenter__(self) -> Self:
        await self.start()
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()


def _text(start: Start) -> str:
    return start.isoformat() if isinstance(start, datetime) else str(start)
