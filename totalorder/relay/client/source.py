"""The source of a RelayReader. `receive` runs on an event loop, and everything else in the application's thread."""

import asyncio
import inspect
import ssl
import threading
from collections.abc import Awaitable, Callable, Iterable
from contextlib import aclosing, suppress
from datetime import datetime
from typing import Any

from totalorder.errors import Error, SettingsError
from totalorder.relay.client.inbox import Inbox
from totalorder.relay.client.stream import Connector, endpoint, follow
from totalorder.relay.core.spans import EventEntry
from totalorder.subscriber import Event, EventBatch, LivePosition, Lost, Metrics, Position
from totalorder.subscriber.api.source import ReadingSource
from totalorder.subscriber.live_position import AnyPosition, compare, confirmed_of
from totalorder.subscriber.option_table import Kind
from totalorder.subscriber.options import Options
from totalorder.subscriber.start import Start, check_start, check_until
from totalorder.subscriber.validation import checked_topics

Token = str | Callable[[], str | Awaitable[str]] | None

_READ_AHEAD = 4
_CLOSE_S = 5


class RelaySource(ReadingSource):
    """Reads through relays. Unlike other sources it connects later: in `start_thread`, or when `receive` is run.

    `where` is not among the options, because the relay applies it. See RelayReader for the arguments.
    """

    def __init__(
        self, options: Options, *, relays: Iterable[str], where: str | None, token: Token, tls: ssl.SSLContext | None
    ) -> None:
        check_start(options.start, "earliest", "now")
        options.check(Kind.RELAY_READER)
        check_until(options.until)
        addresses = [relays] if isinstance(relays, str) else list(relays)
        if not addresses:
            raise SettingsError("No relay was given", remedy='Use relays=["ws://127.0.0.1:8470"]')
        for address in addresses:
            endpoint(address)
        if not isinstance(where, str | None):
            raise SettingsError(f"Invalid filter: {where!r}", remedy='Use a string, such as "amount > 100"')
        if not (token is None or isinstance(token, str) or callable(token)):
            raise SettingsError("Invalid token type", remedy="Use a string, or a function that returns one")
        if not isinstance(options.live, bool):
            raise SettingsError(f"Invalid live: {options.live!r}", remedy="Use True or False")
        super().__init__(options)
        self.relay: str | None = None
        self.on_arrival: Callable[[], None] = lambda: None
        """Called on the event loop after each update, and when receiving has failed."""
        self._topics = None if options.topics is None else checked_topics(options.topics)
        self._where, self._token = where, token
        self._connector = Connector(
            relays=addresses, token=self._get_token, tls=tls, outage_timeout_s=options.outage_timeout_s
        )
        self._opened: Inbox | None = None
        self._failure: Exception | None = None
        self._arrived, self._is_closed = threading.Event(), False
        self._cancel: Callable[[], object] = lambda: None
        self._thread: threading.Thread | None = None

    # --- on the event loop --------------------------------------------------------------------------------------------

    async def receive(self) -> None:
        """Fill the inbox until the end, an error or `close`."""
        loop, task, room = asyncio.get_running_loop(), asyncio.current_task(), asyncio.Event()
        assert task is not None

        def from_any_thread(call: Callable[[], object]) -> None:
            with suppress(RuntimeError):  # The loop has ended.
                loop.call_soon_threadsafe(call)

        self._cancel = lambda: from_any_thread(task.cancel)
        try:
            if not self._is_closed:
                await self._follow(room, lambda: None if room.is_set() else from_any_thread(room.set))
        except asyncio.CancelledError:
            self._failure = Error("The reader is closed", remedy="Create a new one that starts at the last position")
        except Exception as error:
            self._failure = error
        self._wake()

    async def _follow(self, room: asyncio.Event, on_room: Callable[[], None]) -> None:
        options, until = self.options, await self._find_until()
        is_live = options.live and until is None  # Only the stamps show where reading ends.
        updates = follow(self._connector, self._topics, self._where, _text(options.start), live=is_live)
        async with aclosing(updates):
            async for update in updates:
                self.relay = update.relay
                if self._opened is None:
                    self._check_range(update.position, until)
                    self.name, skips = update.position.domain, options.on_lost == "skip"
                    self._opened = Inbox(
                        update.position, until, skips_lost=skips, is_live=options.live, on_room=on_room
                    )
                else:
                    self._opened.add(update)
                self._wake()
                if until is not None and update.position >= until:
                    return
                while len(self._opened.updates) >= _READ_AHEAD:
                    room.clear()
                    if len(self._opened.updates) >= _READ_AHEAD:  # The application may have made room meanwhile.
                        await room.wait()

    async def _get_token(self) -> str | None:
        token = self._token() if callable(self._token) else self._token
        token = await token if inspect.isawaitable(token) else token
        if not isinstance(token, str | None):
            raise SettingsError(f"The token function returned a {type(token).__name__}", remedy="Return a string")
        return token

    async def _find_until(self) -> Position | None:
        until = self.options.until
        if until is None or isinstance(until, Position):
            return until
        async with aclosing(follow(self._connector, self._topics, self._where, _text(until))) as updates:
            return confirmed_of((await anext(updates)).position)

    def _check_range(self, start: AnyPosition, until: Position | None) -> None:
        options = self.options
        if until is not None:
            until.check_order(confirmed_of(start))
            are_positions = isinstance(options.start, AnyPosition) and isinstance(options.until, AnyPosition)
            if are_positions and compare(until, start) == -1:
                raise SettingsError(f"until is before start: {options.until} < {options.start}", remedy="Swap them")

    def _wake(self) -> None:
        self._arrived.set()
        self.on_arrival()

    # --- in the application's thread ----------------------------------------------------------------------------------

    def start_thread(self) -> None:
        """Receive in a thread of its own, and wait until the start is known."""
        self._thread = threading.Thread(target=lambda: asyncio.run(self.receive()), name="relay-client", daemon=True)
        self._thread.start()
        try:
            self._arrived.wait()
            self.check_started()
        except BaseException:
            self.close(None)
            raise

    def check_started(self) -> None:
        """After the first arrival, raise the error if there is no start position."""
        if self._opened is None:
            raise self._failure or Error("The reader was closed while it started")

    @property
    def _inbox(self) -> Inbox:
        assert self._opened is not None, "the source is not started"
        return self._opened

    def _is_ready(self) -> bool:
        """Return whether an entry has arrived. Events come before a later error."""
        self._notify_listeners()
        failure = self._failure
        if self._inbox.front is not None:
            return True
        if failure is not None and not self.finished:
            raise failure
        return False

    def take_at_once(self) -> Any:
        """See StreamSource."""
        return self.take() if isinstance(self._inbox.front, EventEntry) else None

    def take(self) -> Event | Lost | None:
        """See StreamSource."""
        return self._inbox.take() if self._is_ready() else None

    def take_batch(self, max_events: int) -> EventBatch[Any] | None:
        """See StreamSource."""
        return self._inbox.take_batch(max_events) if self._is_ready() else None

    def empty_batch(self) -> EventBatch[Any]:
        """See StreamSource."""
        return self._inbox.take_batch(0)

    def pump(self, timeout_s: float) -> None:
        """See StreamSource."""
        self._arrived.wait(timeout_s)
        self._arrived.clear()

    @property
    def topics(self) -> tuple[str, ...]:
        """See Reader."""
        return tuple(sorted(self._topics or ()))

    @property
    def position(self) -> AnyPosition:
        """See RelayReader."""
        return self._inbox.position

    @property
    def frontier(self) -> AnyPosition:
        """See RelayReader."""
        return self._inbox.frontier

    @property
    def live_frontier(self) -> LivePosition | None:
        """See Reader."""
        return frontier if isinstance(frontier := self.frontier, LivePosition) else None

    @property
    def finished(self) -> bool:
        """See StreamSource."""
        return self._inbox.finished

    def metrics(self) -> Metrics:
        """See StreamSource."""
        inbox = self._inbox
        ready, g = inbox.ready, confirmed_of(inbox.position).g
        return Metrics(
            delivered=inbox.delivered,
            losses=inbox.losses,
            live=inbox.delivered_live,
            ready=ready,
            lag_events=ready,
            g=g,
        )

    def describe(self) -> str:
        """See StreamSource."""
        return f"of {', '.join(self.topics) or 'all topics'}: at {self.position}"

    def close(self, failure: Error | None) -> None:  # noqa: ARG002
        """See StreamSource."""
        self._is_closed = True
        self._cancel()
        self._notify_listeners(always=True)
        if self._thread is not None and self._thread is not threading.current_thread():
            self._thread.join(_CLOSE_S)


def _text(start: Start) -> str:
    if isinstance(start, LivePosition) and start.window is None:
        return start.confirmed.bookmark  # It is the same point, and relays without live positions accept it.
    if isinstance(start, AnyPosition):
        return start.bookmark
    return start.isoformat() if isinstance(start, datetime) else str(start)
