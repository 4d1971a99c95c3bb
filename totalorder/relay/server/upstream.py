"""The feed of a leaf relay: it reads from other relays as their client, and they apply its filter."""

import asyncio
import logging
import ssl
import time
from collections.abc import AsyncGenerator, Sequence
from contextlib import aclosing
from datetime import datetime
from pathlib import Path

from totalorder.common.user_input import read_text
from totalorder.errors import HistoryLost, SettingsError
from totalorder.relay.client.stream import Connector, Update, WrongOrder, endpoint, follow
from totalorder.relay.core.errors import AccessDenied, DomainRecreated
from totalorder.relay.core.spans import WHOLE_DOMAIN, LiveSpan
from totalorder.relay.live.chunks import LiveChunker
from totalorder.relay.server.feed import Chunk, FeedStart, locate
from totalorder.subscriber import Position
from totalorder.subscriber.filters import Filter
from totalorder.subscriber.live_position import AnyPosition, confirmed_of, witness_of
from totalorder.subscriber.position import witnessed
from totalorder.subscriber.witness import Witnesses

_LOG = logging.getLogger("totalorder.relay")
_IDLE_S = 0.5
_OUTAGE_TIMEOUT_S = 15.0


class UpstreamFeed:
    """Reads the order through relays.

    Args:
        relays: The addresses of the upstream relays.
        trees: All trees that the leaf serves.
        where: The leaf's filter.
        token_file: A file with the leaf's token. It is read for each connection, so it can be renewed in place.
        ca_file: The certificate authority of the upstream relays, if it is a private one.
    """

    def __init__(
        self,
        relays: Sequence[str],
        trees: frozenset[str],
        *,
        where: str | None = None,
        token_file: Path | None = None,
        ca_file: Path | None = None,
    ) -> None:
        for relay in relays:
            endpoint(relay)
        try:
            tls = None if ca_file is None else ssl.create_default_context(cafile=ca_file)
        except OSError as error:
            raise SettingsError(f"Cannot load the certificate authority {ca_file}: {error.strerror}") from None
        self._connector = Connector(relays=relays, token=self._token, tls=tls, outage_timeout_s=_OUTAGE_TIMEOUT_S)
        self._trees, self._token_file = trees, token_file
        self._where = None if where is None else Filter.parse(where)
        self._origin: Position | None = None
        self._witnesses = Witnesses()

    async def _token(self) -> str | None:
        try:
            return None if self._token_file is None else read_text(self._token_file, "the token file").strip()
        except SettingsError as error:
            raise AccessDenied(error.what, remedy=error.remedy) from None

    async def open(self) -> Position:
        """See Feed."""
        if self._origin is None:
            await locate(self, self._trees, "now")
        assert self._origin is not None
        return self._origin

    async def read(self, trees: frozenset[str], start: FeedStart) -> AsyncGenerator[Chunk]:
        """See Feed."""
        if isinstance(start, int):
            assert self._origin is not None, "the feed is not open"
            start_text = self._origin.at(start).bookmark
        elif isinstance(start, AnyPosition):
            start_text = start.bookmark
        else:
            start_text = start.isoformat() if isinstance(start, datetime) else str(start)
        updates = self._follow(trees, start_text)
        pending = asyncio.ensure_future(anext(updates))
        try:
            last, heard_at = self._checked(await pending), time.monotonic()
            yield Chunk(_g(last), _g(last))
            pending = asyncio.ensure_future(anext(updates))
            while True:
                after = _g(last)
                await asyncio.wait([pending], timeout=_IDLE_S)
                if pending.done():
                    last, heard_at = self._checked(pending.result()), time.monotonic()
                    pending = asyncio.ensure_future(anext(updates))
                    self._witnesses.add(witness_of(last.position))
                    yield Chunk(after, _g(last), last.entries, lagging=last.lag_s > 0)
                else:
                    reachable = time.monotonic() - heard_at < last.heartbeat_s + 1
                    yield Chunk(after, after, lagging=last.lag_s > 0, reachable=reachable)
        except HistoryLost as error:
            if isinstance(start, AnyPosition):
                raise
            raise DomainRecreated(error.what, remedy="Restart the relay") from None
        except WrongOrder as error:
            raise DomainRecreated(f"The upstream relay serves another order: {error.what}") from None
        finally:
            pending.cancel()
            await asyncio.gather(pending, return_exceptions=True)
            await updates.aclose()

    async def read_live(self, trees: frozenset[str]) -> AsyncGenerator[LiveSpan]:
        """See Feed. An upstream relay without --live sends the events with their stamps, which is only logged."""
        chunker, was_live = None, True
        async with aclosing(self._follow(trees, "now", live=True)) as updates:
            async for update in updates:
                self._checked(update)
                if was_live and not update.is_live:
                    _LOG.warning("The upstream relay %s runs without --live, so events wait for stamps", update.relay)
                chunker, was_live = chunker or LiveChunker(_g(update)), update.is_live
                positions = update.positions or [update.position] * len(update.entries)
                for position, entry in zip(positions, update.entries, strict=True):
                    chunker.add(position, entry)
                yield chunker.take()

    def _follow(self, trees: frozenset[str], start: str, *, live: bool = False) -> AsyncGenerator[Update]:
        topics = None if WHOLE_DOMAIN in trees else sorted(trees)
        return follow(self._connector, topics, None if self._where is None else self._where.text, start, live=live)

    def _checked(self, update: Update) -> Update:
        origin = confirmed_of(update.position).at(0)
        self._origin = self._origin or witnessed(origin, self._witnesses)
        if origin != self._origin:
            raise WrongOrder(f"it has {origin}, and this relay has {self._origin}")
        # A filter in the leaf's token would remove events that the leaf's clients expect.
        if update.where is not None and (self._where is None or not self._where.implies(Filter.parse(update.where))):
            raise AccessDenied(
                f"The upstream relay applies a narrower filter than --where: {update.where}",
                remedy="Add the filter of the upstream token to --where",
            )
        return update


def _g(update: Update) -> int:
    return confirmed_of(update.position).g
