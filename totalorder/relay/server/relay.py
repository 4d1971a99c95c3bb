"""One running relay: it connects the server's parts, listens, and stops gracefully."""

import asyncio
import logging
import os
import ssl
import time
from contextlib import AsyncExitStack, aclosing
from typing import Any, Self

from aiohttp import web
from aiohttp.http import HttpProcessingError

from totalorder.errors import Error, SettingsError
from totalorder.relay.core.errors import DomainRecreated, Refusal
from totalorder.relay.core.sources import SpanSource
from totalorder.relay.server.admission import Admission
from totalorder.relay.server.fanout import Fanout
from totalorder.relay.server.feed import Feed
from totalorder.relay.server.publisher import CONFIRM_TIMEOUT_S, KafkaPublisher
from totalorder.relay.server.replays import Replays
from totalorder.relay.server.root import FeedSource
from totalorder.relay.server.routes import Gate, Routes
from totalorder.relay.server.settings import RelaySettings
from totalorder.relay.server.streams import STOPPING, Streams
from totalorder.relay.server.trees import TreeTable
from totalorder.subscriber.live_position import check_domain

MAX_IDLE_CONNECTIONS = 2_048
"""The most connections that have no request in progress. The oldest are closed first."""

_TICK_S = 0.5
_SHUTDOWN_S = 2.0

_LOG = logging.getLogger("totalorder.relay")
_HTTP_LOG = logging.getLogger("totalorder.relay.http")
# A malformed request gets a 400 response. It must not also let a client fill the log with tracebacks.
_HTTP_LOG.addFilter(lambda record: not (record.exc_info and isinstance(record.exc_info[1], HttpProcessingError)))


class Relay:
    """A relay, as an asynchronous context manager. It listens from entry to exit.

    Args:
        settings: What to serve, where, and to whom.
        feed: Reads the order, for replays and start times.
        source: Supplies the trees that clients ask for. By default the relay reads all of its trees from the feed.
        publisher: Writes the events that clients POST. The relay closes it.

    Raises:
        SettingsError: A key or certificate is invalid, or the address cannot be used.
    """

    def __init__(
        self,
        settings: RelaySettings,
        feed: Feed,
        *,
        source: SpanSource | None = None,
        publisher: KafkaPublisher | None = None,
    ) -> None:
        self.settings, self._feed, self._publisher = settings, feed, publisher
        self._source, self._reads_all = source or FeedSource(feed), source is None
        self._gate, self._tls = Gate(settings), _tls_context(settings)
        self._stop = asyncio.Event()
        self._failure: Error | None = None

    @staticmethod
    def check(settings: RelaySettings) -> None:
        """Raise SettingsError for an invalid origin, key set or certificate, without connecting to anything."""
        Gate(settings)
        _tls_context(settings)

    async def __aenter__(self) -> Self:
        settings = self.settings
        async with AsyncExitStack() as stack:
            if self._publisher is not None:
                stack.push_async_callback(self._publisher.close)
            self.origin = await self._feed.open()
            if settings.live:
                await self._check_live()
            self._assemble()
            await self._source.start(self._trees)
            stack.push_async_callback(self._source.close)
            stack.push_async_callback(self._replays.close)
            if self._reads_all:
                self._trees.acquire(settings.trees)
            self._runner = web.AppRunner(
                self._routes.application(self._streams),
                access_log=None,
                logger=_HTTP_LOG,
                handler_cancellation=True,
                auto_decompress=False,
                shutdown_timeout=_SHUTDOWN_S,
            )
            await self._runner.setup()
            stack.push_async_callback(self._runner.cleanup)
            await self._listen()
            stack.push_async_callback(self._dismiss_clients)
            stack.callback(asyncio.create_task(self._keep_ticking()).cancel)
            self._stack = stack.pop_all()
        return self

    async def __aexit__(self, *_: object) -> None:
        await self._stack.aclose()

    async def _check_live(self) -> None:
        """Raise the reason if the domain has no live delivery, because clients would only notice the latency."""
        check_domain(self.origin.domain)
        async with aclosing(self._feed.read_live(self.settings.trees)) as spans:
            await anext(spans)

    def _assemble(self) -> None:
        settings, origin = self.settings, self.origin
        max_bytes = int(settings.history_mb * 2**20)
        trees = TreeTable(self._source, max_bytes=max_bytes, linger_s=settings.linger_s, is_live=settings.live)
        fanout = Fanout(trees, origin, heartbeat_s=settings.heartbeat_s, stall_timeout_s=settings.stall_timeout_s)
        replays = Replays(self._feed, trees, fanout, limit=settings.replays)
        trees.on_advance, trees.on_failure, fanout.on_replay_needed = fanout.advance, self._fail, replays.schedule
        trees.on_live_advance = fanout.advance_live
        admission = Admission(settings, origin, self._feed, trees, replays, lane_of=fanout.lane)
        self._trees, self._fanout, self._replays = trees, fanout, replays
        self._streams = Streams(
            settings, origin, authorize=self._gate.authorize, admission=admission, trees=trees, fanout=fanout
        )
        self._routes = Routes(
            settings,
            origin.domain,
            gate=self._gate,
            publisher=self._publisher,
            counters=fanout.counters,
            health=self.health,
            status=self.status,
        )

    async def _listen(self) -> None:
        host, port = self.settings.host, self.settings.port
        self._site = web.TCPSite(
            self._runner, host, port, ssl_context=self._tls, backlog=2_048, reuse_port=self.settings.reuse_port
        )
        try:
            await self._site.start()
        except OSError as error:
            reason = os.strerror(error.errno) if error.errno and error.errno > 0 else error.strerror
            raise SettingsError(
                f"Cannot listen on {host}:{port}: {reason}", remedy="Choose another address with --listen"
            ) from None
        self.port: int = self._runner.addresses[0][1]

    @property
    def url(self) -> str:
        """The address of the relay's page."""
        host = self.settings.host
        return f"{'https' if self._tls else 'http'}://{f'[{host}]' if ':' in host else host}:{self.port}"

    def drain(self) -> None:
        """Report `stopping`, serve for `drain_s` while load balancers react, and stop. A second call stops now."""
        if self._routes.draining:
            self.stop()
        else:
            self._routes.draining = True
            _LOG.info("Stopping in %g s; a second signal stops at once", self.settings.drain_s)
            asyncio.get_running_loop().call_later(self.settings.drain_s, self.stop)

    def stop(self) -> None:
        """Make `serve` return."""
        self._stop.set()

    async def serve(self) -> None:
        """Wait until `stop` is called. Raise the error if the relay cannot continue."""
        await self._stop.wait()
        if self._failure is not None:
            raise self._failure

    def _fail(self, tree: str, error: Error) -> None:
        for session in self._fanout:
            if tree in session.view.trees:
                self._fanout.end(session, Refusal("unavailable", "The relay cannot read the order at the moment"))
        if isinstance(error, DomainRecreated):
            self._failure = error
            self.stop()

    async def _dismiss_clients(self) -> None:
        self._streams.stopping = self._routes.draining = True
        await self._site.stop()
        for session in self._fanout:
            self._fanout.end(session, STOPPING)
        deadline = time.monotonic() + _SHUTDOWN_S
        # A client whose POST is cut off cannot know whether its event was published.
        while self._routes.active and time.monotonic() < deadline + CONFIRM_TIMEOUT_S * bool(self._routes.publishing):
            await asyncio.sleep(0.01)
        assert self._runner.server is not None
        for connection in self._runner.server.connections:
            if connection in self._routes.active and connection.transport is not None:
                connection.transport.abort()

    async def _keep_ticking(self) -> None:
        while True:
            await asyncio.sleep(min(_TICK_S, self.settings.heartbeat_s / 2))
            now = time.monotonic()
            try:
                self._fanout.tick(now, time.time())
                self._trees.tick(now)
                self._replays.schedule()
                self._close_idle_connections(now)
                if self._gate.verifier is not None:
                    self._gate.verifier.reload()
            except Exception as error:
                # Without ticks, tokens would never expire.
                _LOG.exception("Unexpected error in the relay's timer")
                self._failure = Error(f"The relay failed: {error!r}", remedy="Restart it, and report the traceback")
                self.stop()

    def _close_idle_connections(self, now: float) -> None:
        assert self._runner.server is not None
        routes = self._routes
        idle = [connection for connection in self._runner.server.connections if connection not in routes.active]
        routes.idle_since = {connection: routes.idle_since.get(connection, now) for connection in idle}
        idle.sort(key=routes.idle_since.__getitem__, reverse=True)
        for index, connection in enumerate(idle):
            expired = now - routes.idle_since[connection] >= self.settings.idle_timeout_s
            if (expired or index >= MAX_IDLE_CONNECTIONS) and connection.transport is not None:
                connection.transport.abort()

    def health(self) -> dict[str, Any]:
        """Return the body of `GET /health`."""
        now = time.monotonic()
        lag_s = max(self._trees.lag_s(now), self._fanout.overload_s)
        if self._routes.draining:
            status = "stopping"
        elif self._trees.failure() is not None:
            status = "failed"
        elif self._reads_all and not self._trees.are_ready(self.settings.trees):
            status = "starting"
        else:
            status = "lagging" if lag_s else "ok"
        return {"status": status, "lag_s": lag_s, "idle_s": self._trees.idle_s(now)}

    def status(self) -> dict[str, Any]:
        """Return the body of `GET /v1/status`."""
        source, trees = dict(self._source.status()), self._trees.status(time.monotonic())
        for name, details in source.pop("trees", {}).items():
            trees.setdefault(name, {}).update(details)
        for tree in trees.values():
            tree["clients"] = 0
        for session in self._fanout:
            for name in session.view.trees:
                trees[name]["clients"] += 1
        return {
            **self.health(),
            "position": str(self.origin.at(self._trees.highest)),
            "where": self.settings.where,
            "live": self.settings.live,
            "clients": self._fanout.status(),
            "replays": len(self._replays),
            "history_bytes": self._trees.rings.size,
            "history_limit_bytes": self._trees.rings.max_bytes,
            "unconfirmed_share": self._fanout.unconfirmed_share,
            "counters": dict(self._fanout.counters),
            "trees": trees,
            **source,
        }


def _tls_context(settings: RelaySettings) -> ssl.SSLContext | None:
    if settings.tls_cert is None:
        return None
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    try:
        context.load_cert_chain(settings.tls_cert, settings.tls_key, password="")
    except OSError as error:
        raise SettingsError(
            f"Cannot load the TLS certificate {settings.tls_cert}: {error.strerror}",
            remedy="Use a certificate chain and its unencrypted private key, both in PEM format",
        ) from None
    return context
