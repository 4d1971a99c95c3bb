"""`RelayReader` and `AsyncRelayReader`: the order of a domain, read through relays instead of from Kafka."""

import asyncio
import ssl
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import partial
from typing import Any, Literal, Self

from totalorder.errors import Error
from totalorder.relay.client.source import RelaySource, Token
from totalorder.subscriber import AsyncReader, Event, EventBatch, Metrics, Reader
from totalorder.subscriber.api.async_stream import AsyncStream, with_arguments_of
from totalorder.subscriber.api.call_guard import CallGuard
from totalorder.subscriber.api.event_stream import StreamInternals
from totalorder.subscriber.event import Handed
from totalorder.subscriber.options import Options
from totalorder.subscriber.start import Start, Until


class _LenientGuard(CallGuard):
    """Only records an error. An interrupt cannot corrupt a relay's source, and a signal handler may close it."""

    def __enter__(self) -> None:
        pass

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        if isinstance(error, Error):
            self.failure = error


class RelayReader(Reader[Handed]):
    """Reads events through relays, in the same order and with the same positions as a `Reader`.

        with RelayReader(["orders"], relays=["wss://relay-1.example"], where="amount > 100") as reader:
            for event in reader:
                print(event.position, event.value)

    If its relay dies, stalls or lags, the reader resumes at another one; no event is missed or repeated. It needs no
    access to Kafka. Use it from one thread, except for `stop`. It has the methods and properties of a Reader.

    Args:
        topics: The topics, or None for all topics of a relay that serves the whole domain.
        relays: The addresses of one or more relays, as `ws`, `wss`, `http` or `https` URLs.
        where: A content filter, which the relay applies.
        start: "now", "earliest", a Position or LivePosition after which to start, or a datetime with a time zone.
        until: "now", a position with which to end, a past datetime before which to end, or None to read for ever.
        live: Whether to receive events before their stamps, from relays that run with --live. Every event is then a
            LiveEvent, and `position` and `frontier` are exact LivePositions. With `until`, events wait for stamps.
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
        Contradiction: The events before a live position are not those of the order. A poll may raise this too.
        RelayUnavailable: No relay served the reader in time. A poll may raise this too.
    """

    _kind = "RelayReader"
    _source: RelaySource

    def __init__(
        self,
        topics: Iterable[str] | None = None,
        *,
        relays: Iterable[str],
        where: str | None = None,
        start: Start = "now",
        until: Until = None,
        live: bool = False,
        token: Token = None,
        on_lost: Literal["fail", "skip"] = "fail",
        outage_timeout_s: float = 60.0,
        deserializer: Callable[[Event], Any] | None = None,
        tls: ssl.SSLContext | None = None,
    ) -> None:
        self._request = partial(RelaySource, relays=relays, where=where, token=token, tls=tls)
        self._open(Options.of(locals(), without=("relays", "where", "token", "tls")))
        self._guard = _LenientGuard(self._kind, restart_hint=self._restart_hint)

    def _new_source(self, options: Options) -> RelaySource:
        source = self._request(options)
        source.start_thread()
        return source

    @property
    def relay(self) -> str | None:
        """The address of the relay that sent the latest frame."""
        return self._source.relay


class _LoopReader(RelayReader[Handed]):
    """A RelayReader whose source is run by the caller's event loop."""

    def _new_source(self, options: Options) -> RelaySource:
        return self._request(options)


class AsyncRelayReader(AsyncReader[Handed]):
    """A `RelayReader` for asyncio, with the same arguments and errors. It uses no thread.

        async with AsyncRelayReader(["orders"], relays=["wss://relay-1.example"]) as reader:
            async for event in reader:
                print(event.position, event.value)

    It has the methods and properties of an AsyncReader. `token` may be a coroutine function. Cancelling a poll loses
    no event.
    """

    _kind = "AsyncRelayReader"

    @with_arguments_of(RelayReader)
    def __init__(self, *arguments: Any, **settings: Any) -> None:
        AsyncStream.__init__(self, _LoopReader, arguments, settings)
        self._reader: RelayReader[Handed] = _LoopReader(*arguments, **settings)
        self._internals = StreamInternals(self._reader)
        self._arrived = asyncio.Event()
        self._internals.source.on_arrival = self._arrived.set
        self._task: asyncio.Task[None] | None = None

    async def start(self) -> Self:
        """Connect and find the start position. `async with` calls this."""
        if self._task is not None or self._closed:
            raise Error("The reader was already started or closed", remedy="Create a new one")
        self._task = asyncio.create_task(self._internals.source.receive())
        try:
            await self._arrived.wait()
            self._internals.source.check_started()
        except BaseException:
            await self.close()
            raise
        self._stream = self._reader
        return self

    async def close(self) -> None:
        """Close the connection. Closing again has no effect."""
        self._closed = True
        self._reader.close()
        self._arrived.set()
        if self._task is not None:
            await asyncio.wait([self._task])

    @property
    def _is_free(self) -> bool:
        return self._stream is not None and not self._closed

    def _open_owner(self) -> Any:
        """Check that the reader is open. It has no thread to return, and submits nothing."""
        if self._closed:
            raise self._internals.closed_error(self._kind)

    async def _next_slice(self, max_events: int, timeout_s: float, *, progress: bool) -> EventBatch[Handed]:
        """Poll without blocking, before and after a wait on the loop. A cancelled wait has taken nothing."""
        reader, source = self._reader, self._internals.source
        before = source.progress if progress else None
        self._arrived.clear()
        if (batch := reader.poll_batch(max_events)) or reader.finished or (progress and source.progress != before):
            return batch
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                await self._arrived.wait()
        return batch if self._closed else reader.poll_batch(max_events)

    async def metrics(self) -> Metrics:
        """Return a snapshot of the metrics."""
        return self._started.metrics()

    @property
    def relay(self) -> str | None:
        """The address of the relay that sent the latest frame."""
        return self._reader.relay
