"""Turns a client's request into a view and a start position, or refuses it."""

import asyncio
import logging
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, datetime
from functools import lru_cache

from totalorder.errors import Error, EventsLost, SettingsError
from totalorder.relay.core.errors import Refusal, quoted
from totalorder.relay.core.frames import ReadRequest
from totalorder.relay.core.spans import WHOLE_DOMAIN
from totalorder.relay.core.views import View
from totalorder.relay.server.feed import Feed, FeedStart, locate
from totalorder.relay.server.replays import Replays, position_expired
from totalorder.relay.server.settings import RelaySettings
from totalorder.relay.server.trees import TreeTable
from totalorder.relay.tokens import Permissions
from totalorder.sequencer.wire.names import valid_topic
from totalorder.subscriber import Position
from totalorder.subscriber.filters import EventFields, Filter, Headers

MAX_TOPICS = 100
"""The most topics that one client may name."""

_LOG = logging.getLogger("totalorder.relay")
_LOOKUPS = 2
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
        self, settings: RelaySettings, origin: Position, feed: Feed, trees: TreeTable, replays: Replays
    ) -> None:
        self._origin, self._feed, self._trees, self._replays = origin, feed, trees, replays
        self._topics = None if settings.topics is None else frozenset(settings.topics)
        self._where = None if settings.where is None else Filter.parse(settings.where)
        self._timeout_s = settings.start_timeout_s
        self._slots = asyncio.Semaphore(_LOOKUPS)
        self._lookups: set[asyncio.Task[int | Exception]] = set()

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
        return View(trees, topics, where and _SharedFilter(where)), None if where is None else where.text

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
                position = Position.parse(text)
                if position.at(0) != self._origin:
                    raise Refusal(
                        "wrong_order",
                        f"The position belongs to another order: {quoted(text)}; this relay serves {self._origin}",
                        remedy="Check the domain. If it was recreated, load a new snapshot",
                    )
                return position.g
            time = datetime.fromisoformat(text)
            if time.tzinfo is not None and time.year >= 1970:
                if time > datetime.now(UTC):
                    raise Refusal("bad_request", f"The start time is in the future: {quoted(text)}", remedy='Use "now"')
                return time
        except (ValueError, OverflowError, SettingsError):
            pass
        raise Refusal(
            "bad_request",
            f"Invalid start: {quoted(text)}",
            remedy='Use "now", "earliest", a position, or a time with a zone such as 2026-11-30T18:00:00Z',
        )

    async def cursor(self, view: View, start: FeedStart) -> int:
        """Return the g after which the client's events start. The view's trees must be acquired."""
        try:
            async with asyncio.timeout(self._timeout_s):
                cursor = await self._find(view, start)
        except TimeoutError:
            raise Refusal("unavailable", f"The relay did not find the start within {self._timeout_s:g} s") from None
        except EventsLost:
            raise position_expired(f"g {start}" if isinstance(start, int) else str(start)) from None
        except SettingsError:
            raise Refusal(
                "bad_request", f"The start is after the end of the order: {start}", remedy='Use "now"'
            ) from None
        except Error as error:
            _LOG.warning("Cannot find a client's start: %s", error)
            raise Refusal("unavailable", "The relay cannot read the order at the moment") from None
        if self._trees.failure(view.trees) is not None:
            raise Refusal("unavailable", "The relay cannot read the order at the moment")
        if view.needs_replay(self._trees.rings, cursor):
            self._replays.check(view.trees, cursor)
        return cursor

    async def _find(self, view: View, start: FeedStart) -> int:
        trees = self._trees
        if start == "now":
            await trees.wait_for(lambda: trees.are_ready(view.trees) or trees.failure(view.trees) is not None)
            bounds = view.bounds(trees.rings)
            return 0 if bounds is None else max(bounds)  # Without bounds there is a failure, and the caller refuses.
        if not isinstance(start, int):
            return await self._look_up(view, start)
        # A client may come from a relay that was a little ahead. A position that the order has not reached must be
        # refused, because the client would silently skip the events up to it.
        with suppress(TimeoutError):
            async with asyncio.timeout(_AHEAD_S):
                await trees.wait_for(lambda: start <= trees.highest)
        return start if start <= trees.highest else await self._look_up(view, start)

    async def _look_up(self, view: View, start: FeedStart) -> int:
        """Locate a start in the feed. A lookup keeps its slot when its client leaves, because its thread goes on."""

        async def look_up() -> int | Exception:
            try:
                if isinstance(start, int) and start <= self._trees.highest:  # An earlier lookup has confirmed it.
                    return start
                cursor = await locate(self._feed, view.trees, start)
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


def _filter(text: str | None, source: str = "") -> Filter | None:
    if text is None:
        return None
    try:
        return _parse_filter(text)
    except SettingsError as error:
        raise Refusal("bad_request", error.what + source, remedy=error.remedy) from None
