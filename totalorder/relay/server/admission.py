"""Turns a client's request into a view and a start position, or refuses it."""

import asyncio
import logging
from collections import deque
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, datetime
from functools import lru_cache, partial

from totalorder.errors import Contradiction, Error, EventsLost, HistoryLost, SequencerUnavailable, SettingsError
from totalorder.relay.core.errors import Refusal, quoted
from totalorder.relay.core.frames import ReadRequest
from totalorder.relay.core.lanes import Lane, Lead, LossInLead, contradiction
from totalorder.relay.core.spans import WHOLE_DOMAIN
from totalorder.relay.core.views import View
from totalorder.relay.live.resume import check_in_feed, check_in_memory
from totalorder.relay.server.feed import Feed, FeedStart, locate
from totalorder.relay.server.replays import Replays, position_expired
from totalorder.relay.server.settings import RelaySettings
from totalorder.relay.server.trees import TreeTable
from totalorder.relay.tokens import Permissions
from totalorder.sequencer.wire.limits import MAX_COUNT
from totalorder.sequencer.wire.names import valid_topic
from totalorder.subscriber import LivePosition, Position
from totalorder.subscriber.filters import EventFields, Filter, Headers
from totalorder.subscriber.live_position import MAX_DOMAIN_CHARS, confirmed_of, parse_position, scope_of, witness_of
from totalorder.subscriber.reading.topic_filter import ALL_TOPICS
from totalorder.subscriber.witness import Witness

MAX_TOPICS = 100
"""The most topics that one client may name."""

_LOG = logging.getLogger("totalorder.relay")
_LOOKUPS = 2
_CHECKED_WITNESSES = 256
_AHEAD_S = 1.0
_SHARED_VALUE_BYTES = 2_048
_parse_filter = lru_cache(maxsize=1024)(Filter.parse)
_shared_fields = lru_cache(maxsize=1024)(EventFields)


@dataclass(frozen=True, slots=True)
class _SharedFilter:
    """A filter that shares the parsed values of recent events with all others, since each user may have its own."""

    filter: Filter

    def matches(self, *, topic: str, key: bytes | None, value: bytes | None, headers: Headers) -> bool:
        fields = _shared_fields if len(value or b"") <= _SHARED_VALUE_BYTES else EventFields
        return self.filter.accepts(fields(topic, key, value, headers))


class Admission:
    """Checks requests against the relay's topics, the client's permissions and the order."""

    def __init__(
        self,
        settings: RelaySettings,
        origin: Position,
        feed: Feed,
        trees: TreeTable,
        replays: Replays,
        *,
        lane_of: Callable[[View], Lane],
    ) -> None:
        self._lane_of = lane_of
        self._origin, self._feed, self._trees, self._replays = origin, feed, trees, replays
        self._topics = None if settings.topics is None else frozenset(settings.topics)
        self._where = None if settings.where is None else Filter.parse(settings.where)
        self._timeout_s = settings.start_timeout_s
        self._slots = asyncio.Semaphore(_LOOKUPS)
        self._lookups: set[asyncio.Task[int | Exception]] = set()
        self._checked: deque[Witness] = deque(maxlen=_CHECKED_WITNESSES)

    def view(self, request: ReadRequest, permissions: Permissions) -> tuple[View, str | None]:
        """Return the client's view and the text of its filter, which includes the token's filter."""
        topics = self._checked_topics(request.topics, permissions)
        where = _filter(request.where)
        if (required := _filter(permissions.where, " (in the token)")) is not None:
            where = required if where is None else required & where
        if self._where is not None and (where is None or not where.implies(self._where)):
            raise Refusal(
                "not_served",
                f"Filter not covered: this relay has only the events where {self._where.text}",
                remedy="Add that condition to your filter with AND, or use another relay",
            )
        trees = frozenset({WHOLE_DOMAIN}) if self._topics is None or topics is None else topics
        if request.live and len(self._origin.domain) > MAX_DOMAIN_CHARS:
            raise Refusal("not_served", "The domain's name is too long for live positions", remedy="Leave out `live`")
        text = None if where is None else where.text
        return View(trees, topics, where and _SharedFilter(where), request.live, _scope(topics, text)), text

    def _checked_topics(self, names: list[str] | None, permissions: Permissions) -> frozenset[str] | None:
        if names is None:
            if not permissions.may_read(None):
                raise Refusal("forbidden", "The token does not allow reading all topics", remedy="Name the topics")
            if self._topics is not None:
                raise Refusal("not_served", "This relay does not serve all topics", remedy=self._served(permissions))
            return None
        if not 0 < len(names) <= MAX_TOPICS:
            raise Refusal("bad_request", f"Invalid number of topics: {len(names)}", remedy=f"Name 1 to {MAX_TOPICS}")
        for name in names:
            if not valid_topic(name):
                raise Refusal("bad_request", f"Invalid topic name: {quoted(name)}")
            if not permissions.may_read(name):
                raise Refusal("forbidden", f"The token does not allow reading the topic {quoted(name)}")
            if self._topics is not None and name not in self._topics:
                raise Refusal("not_served", f"Topic not served: {quoted(name)}", remedy=self._served(permissions))
        return frozenset(names)

    def _served(self, permissions: Permissions) -> str:
        names = sorted(name for name in self._topics or () if permissions.may_read(name))
        return f"Choose from: {', '.join(names[:20])}" + (", ..." if len(names) > 20 else "") if names else ""

    def parse_start(self, text: str) -> FeedStart:
        """Parse a word, a position of this order or a time that is not in the future."""
        if text == "now":
            return "now"
        if text == "earliest":
            return "earliest"
        try:
            if "/" in text:
                position = parse_position(text)
                if confirmed_of(position).at(0) != self._origin:
                    raise Refusal(
                        "wrong_order",
                        f"The position belongs to another order: {quoted(text)}; this relay serves {self._origin}",
                        remedy="Check the domain. If it was recreated, load a new snapshot",
                    )
                return position if isinstance(position, LivePosition) or witness_of(position) else position.g
            time = datetime.fromisoformat(text)
            if time.tzinfo is not None and time.year >= 1970:
                if time > datetime.now(UTC):
                    raise Refusal("bad_request", f"The start time is in the future: {quoted(text)}", remedy='Use "now"')
                return time
        except ValueError, OverflowError, SettingsError:
            pass
        raise Refusal(
            "bad_request",
            f"Invalid start: {quoted(text)}",
            remedy='Use "now", "earliest", a position, or a time with a zone such as 2026-11-30T18:00:00Z',
        )

    async def cursor(self, view: View, start: FeedStart) -> tuple[int, Lead | None]:
        """Return the g after which the client's events start, and its lead. The view's trees must be acquired."""
        try:
            async with asyncio.timeout(self._timeout_s):
                if isinstance(start, Position | LivePosition):
                    await self._check_history(view, confirmed_of(start))
                if isinstance(start, Position):
                    start = start.g
                if isinstance(start, LivePosition):
                    cursor, lead = await self._resume(view, start)
                else:
                    cursor, lead = await self._find(view, start), None
        except Refusal:
            raise
        except (TimeoutError, Error) as error:
            raise self._refusal(start, error) from None
        if self._trees.failure(view.trees) is not None:
            raise Refusal("unavailable", "The relay cannot read the order at the moment")
        if view.needs_replay(self._trees.rings, cursor):
            self._replays.check(view.trees, cursor)
        return cursor, lead

    async def _check_history(self, view: View, start: Position) -> None:
        """Raise HistoryLost for a bookmark from a lost history. The feed is searched only for an unknown witness."""
        if (witness := witness_of(start)) is None:
            return
        await self._await_g(start.g)

        def is_known() -> bool:
            return witness == witness_of(self._origin.at(min(witness.g, MAX_COUNT))) or witness in self._checked

        async def check() -> int:
            if not is_known():  # The clients of a failed relay arrive together, with the same few witnesses.
                with suppress(EventsLost):  # The rings may still have the position.
                    await locate(self._feed, view.trees, start)
                self._checked.append(witness)
            return 0

        if not is_known():
            await self._look_up(check)

    async def _await_g(self, g: int) -> None:
        """Wait briefly for a g, because a client may come from a relay that was a little ahead."""
        with suppress(TimeoutError):
            async with asyncio.timeout(_AHEAD_S):
                await self._trees.wait_for(lambda: g <= self._trees.highest)

    def _refusal(self, start: FeedStart, error: Exception) -> Refusal:
        if isinstance(error, HistoryLost):
            return Refusal("history_lost", error.what, remedy=error.remedy)
        if isinstance(start, LivePosition) and (refusal := _live_refusal(start, error)) is not None:
            return refusal
        if isinstance(error, TimeoutError):
            return Refusal("unavailable", f"The relay did not find the start within {self._timeout_s:g} s")
        if isinstance(error, EventsLost):
            return position_expired(f"g {start}" if isinstance(start, int) else str(start))
        if isinstance(error, SettingsError):
            return Refusal("bad_request", f"The start is after the end of the order: {start}", remedy='Use "now"')
        _LOG.warning("Cannot find a client's start: %s", error)
        return Refusal("unavailable", "The relay cannot read the order at the moment")

    async def _resume(self, view: View, start: LivePosition) -> tuple[int, Lead | None]:
        """Check a live position. Only one that was issued for other topics or another filter needs the slice log."""
        cursor, window = await self._find(view, start.confirmed.g), start.window
        if window is None or (window.scope == view.scope and not window.events):
            return cursor, None
        resolve = partial(locate, self._feed, view.topics or view.trees, start)
        if window.scope == view.scope:
            with suppress(LossInLead):
                whole = Lead(window.events, window.checksum, start.key, str(start))
                cursor, lead, is_checked = await check_in_memory(self._trees, self._lane_of, view, cursor, whole)
                if is_checked or lead is None:
                    return cursor, lead
                # A Reader goes first, because a replay lacks the events that compaction has removed since.
                with suppress(EventsLost):
                    return await self._look_up(resolve), None
                replay = partial(check_in_feed, self._feed, view, cursor, lead, self._timeout_s)
                return await self._look_up(replay), None
        return await self._look_up(resolve), None

    async def _find(self, view: View, start: FeedStart) -> int:
        trees = self._trees
        if start == "now":
            await trees.wait_for(lambda: trees.are_ready(view.trees) or trees.failure(view.trees) is not None)
            bounds = view.bounds(trees.rings)
            return 0 if bounds is None else max(bounds)  # Without bounds there is a failure, and the caller refuses.
        if not isinstance(start, int):
            return await self._look_up(partial(locate, self._feed, view.trees, start))
        # A position that the order has not reached must be refused, or the client would skip the events up to it.
        await self._await_g(start)

        async def confirm() -> int:  # An earlier lookup may have confirmed it meanwhile.
            return start if start <= trees.highest else await locate(self._feed, view.trees, start)

        return start if start <= trees.highest else await self._look_up(confirm)

    async def _look_up(self, search: Callable[[], Awaitable[int]]) -> int:
        """Search the feed for a start. A lookup keeps its slot when its client leaves, because its thread goes on."""

        async def look_up() -> int | Exception:
            try:
                cursor = await search()
                self._trees.highest = max(self._trees.highest, cursor)
                return cursor
            except Exception as error:
                return error
            finally:
                self._slots.release()

        await self._slots.acquire()
        task = asyncio.create_task(look_up())
        self._lookups.add(task)
        task.add_done_callback(self._lookups.discard)
        if isinstance(result := await asyncio.shield(task), Exception):
            raise result
        return result


def _scope(topics: frozenset[str] | None, where: str | None) -> int:
    """Return the scope of a view's live positions. Without a filter, it is that of a Reader of the same topics."""
    scope = scope_of(topics or frozenset(), ALL_TOPICS if topics is None else None)
    return scope if where is None else scope_of(frozenset(), f"{scope} where {where}")


def _live_refusal(start: LivePosition, error: Exception) -> Refusal | None:
    """Return the refusal for a live position. A Reader's own message could name topics that the client may not see."""
    if isinstance(error, Contradiction):
        return contradiction(str(start))
    if isinstance(error, TimeoutError | SequencerUnavailable):
        return Refusal(
            "unavailable",
            f"The live position is not stamped yet: {start}",
            remedy="Check that the job is running. If it is, the position is from the future, or its event was deleted "
            "before the job read it",
        )
    if isinstance(error, EventsLost):
        return Refusal(
            "position_expired",
            f"Position expired: Kafka no longer has the stamps or the slice of {start}",
            remedy="Use the topics and the filter for which it was issued, which need no slice, or start at "
            f"{start.confirmed}, which repeats the events in between",
        )
    return None


def _filter(text: str | None, source: str = "") -> Filter | None:
    if text is None:
        return None
    try:
        return _parse_filter(text)
    except SettingsError as error:
        raise Refusal("bad_request", error.what + source, remedy=error.remedy) from None
