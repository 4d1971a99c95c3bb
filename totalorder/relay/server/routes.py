"""The relay's HTTP application: origin and token checks, publishing, health, status and the static files."""

import asyncio
import re
from collections import Counter
from collections.abc import Callable
from importlib.resources import files
from typing import Any

from aiohttp import web
from aiohttp.typedefs import Handler

from totalorder.relay.core.errors import CODES, Refusal, quoted
from totalorder.relay.core.frames import encode_error
from totalorder.relay.server.origins import OriginPolicy
from totalorder.relay.server.publisher import KafkaPublisher
from totalorder.relay.server.settings import RelaySettings
from totalorder.relay.server.streams import Streams, check_parameters
from totalorder.relay.tokens import UNRESTRICTED, Permissions, TokenVerifier

MAX_VALUE_BYTES = 512 * 1024
MAX_PUBLISHING = 128
"""The most POST requests that are in progress at once."""
COOKIE = "totalorder_token"

_STATIC = {
    "/": ("index.html", "text/html"),
    "/page.css": ("page.css", "text/css"),
    "/page.js": ("page.js", "text/javascript"),
    "/v1/client.js": ("client.js", "text/javascript"),
}
_PAGE_POLICY = "default-src 'self'; connect-src 'self' ws: wss:; img-src data:; base-uri 'none'; frame-ancestors 'none'"
_PREFLIGHT = {"Access-Control-Allow-Methods": "GET, POST", "Access-Control-Max-Age": "600"}
_MIN_BODY_BYTES_PER_S = 1_000


class Gate:
    """Checks where a request comes from and what its token permits."""

    def __init__(self, settings: RelaySettings) -> None:
        self._origins = OriginPolicy(settings)
        self.verifier = None
        if settings.jwks is not None:
            self.verifier = TokenVerifier(
                settings.jwks, audience=settings.audience, issuer=settings.issuer, clock_skew_s=settings.clock_skew_s
            )

    def check_origin(self, request: web.Request) -> bool:
        """Raise Refusal for a foreign request. Return whether its cookie may be used."""
        return self._origins.check(request.headers.get("Origin"), request.headers.get("Host"))

    def authorize(self, request: web.Request, token: str | None = None) -> Permissions:
        """Return the permissions of `token`, or else of the token in the header or the cookie."""
        allows_cookie = self.check_origin(request)
        if self.verifier is None:
            return UNRESTRICTED
        scheme, _, credentials = request.headers.get("Authorization", "").partition(" ")
        if token is None and scheme.lower() == "bearer":
            token = credentials.strip()
        if token is None and allows_cookie:
            token = request.cookies.get(COOKIE)
        return self.verifier.verify(token)

    async def add_headers(self, request: web.Request, response: web.StreamResponse) -> None:
        """Add the CORS headers for an allowed origin."""
        response.headers["X-Content-Type-Options"] = "nosniff"
        response.headers["Server"] = "totalorder"
        response.headers["Vary"] = "Origin"
        origin = request.headers.get("Origin")
        if origin is None or not (origin.isascii() and origin.isprintable()):
            return
        try:
            allows_cookie = self.check_origin(request)
        except Refusal:
            return
        response.headers["Access-Control-Allow-Origin"] = origin
        if allows_cookie:
            response.headers["Access-Control-Allow-Credentials"] = "true"


class Routes:
    """The handlers of all requests that are not streams."""

    def __init__(
        self,
        settings: RelaySettings,
        domain: str,
        *,
        gate: Gate,
        publisher: KafkaPublisher | None,
        counters: Counter[str],
        health: Callable[[], dict[str, Any]],
        status: Callable[[], dict[str, Any]],
    ) -> None:
        self.active: set[object] = set()
        """The connections that have a request in progress."""
        self.idle_since: dict[object, float] = {}
        """The connections without one. The relay adds entries, and a request removes its connection's entry."""
        self.publishing = 0
        """The POST requests that are in progress."""
        self.draining = False
        """Whether each response closes its connection."""
        self._settings, self._domain, self._gate, self._publisher = settings, domain, gate, publisher
        self._counters, self._health, self._status = counters, health, status
        static = files("totalorder.relay") / "static"
        self._files = {path: ((static / name).read_bytes(), kind) for path, (name, kind) in _STATIC.items()}

    def application(self, streams: Streams) -> web.Application:
        """Return the application with all routes."""
        app = web.Application(middlewares=[self._close_if_draining, self._middleware])
        app.on_response_prepare.append(self._gate.add_headers)
        app.router.add_get("/v1/stream", streams.websocket, allow_head=False)
        app.router.add_get("/v1/events", streams.server_sent_events, allow_head=False)
        app.router.add_post("/v1/topics/{topic}", self._publish)
        app.router.add_get("/v1/info", self._get_info)
        app.router.add_get("/v1/status", self._get_status)
        app.router.add_get("/health", self._get_health)
        for path in _STATIC:
            app.router.add_get(path, self._get_file)
        return app

    @web.middleware
    async def _close_if_draining(self, request: web.Request, handler: Handler) -> web.StreamResponse:
        response = await handler(request)
        if self.draining:
            response.force_close()
        return response

    @web.middleware
    async def _middleware(self, request: web.Request, handler: Handler) -> web.StreamResponse:
        connection = request.protocol
        self.active.add(connection)
        self.idle_since.pop(connection, None)
        try:
            if request.method == "OPTIONS":
                self._gate.check_origin(request)
                return _preflight_response(request)
            return await handler(request)
        except Refusal as refusal:
            self._counters[f"refused.{refusal.code}"] += 1
            status = CODES[refusal.code].status
            headers = {401: {"WWW-Authenticate": "Bearer"}, 503: {"Retry-After": "1"}}.get(status)
            body = encode_error(refusal) + b"\n"
            return web.Response(status=status, body=body, content_type="application/json", headers=headers)
        finally:
            self.active.discard(connection)

    async def _get_file(self, request: web.Request) -> web.Response:
        body, content_type = self._files[request.path]
        headers = {"Content-Security-Policy": _PAGE_POLICY, "Cache-Control": "no-cache"}
        return web.Response(body=body, content_type=content_type, charset="utf-8", headers=headers)

    async def _get_health(self, request: web.Request) -> web.Response:
        health, limit = self._health(), request.query.get("max_lag_s")
        if limit is not None and not re.fullmatch(r"[0-9]{1,9}", limit):
            raise Refusal("bad_request", f"Invalid max_lag_s: {quoted(limit)}", remedy="Use a whole number of seconds")
        is_ready = health["status"] in ("ok", "lagging") and (limit is None or health["lag_s"] <= int(limit))
        return web.json_response(health, status=200 if is_ready else 503)

    async def _get_status(self, request: web.Request) -> web.Response:
        if not self._gate.authorize(request).status:
            raise Refusal(
                "forbidden", "The token does not allow reading the status", remedy="Use `relay token --status`"
            )
        return web.json_response(self._status())

    async def _get_info(self, request: web.Request) -> web.Response:
        permissions, topics = self._gate.authorize(request), self._settings.topics
        if topics is None and not permissions.may_read(None):
            topics = [name for name in permissions.read if not name.endswith("*")]
        readable = None if topics is None else sorted(filter(permissions.may_read, topics))
        info = {"domain": self._domain, "topics": readable, "where": self._settings.where}
        return web.json_response(info | {"live": True} if self._settings.live else info)

    async def _publish(self, request: web.Request) -> web.Response:
        topic = request.match_info["topic"]
        check_parameters(request, ("key", "header"), repeatable="header")
        if not self._gate.authorize(request).may_publish(topic):
            raise Refusal("forbidden", f"The token does not allow publishing to the topic {quoted(topic)}")
        if self._publisher is None or topic not in self._settings.publish:
            raise Refusal(
                "not_served",
                f"This relay does not publish to the topic {quoted(topic)}",
                remedy="Start the relay with --publish for this topic",
            )
        key, headers = request.query.get("key"), [_header(text) for text in request.query.getall("header", [])]
        if self.publishing >= MAX_PUBLISHING:
            raise Refusal("busy", f"Too many events are being published: the limit is {MAX_PUBLISHING} at once")
        self.publishing += 1
        try:
            value = await self._body(request)
            published = await self._publisher.publish(topic, None if key is None else _encoded(key), value, headers)
        finally:
            self.publishing -= 1
        self._counters["published"] += 1
        return web.json_response({"topic": topic, **published._asdict()})

    async def _body(self, request: web.Request) -> bytes:
        too_large = Refusal("too_large", f"The event is too large: the limit is {MAX_VALUE_BYTES} bytes")
        if (request.content_length or 0) > MAX_VALUE_BYTES:
            raise too_large
        if request.headers.get("Content-Encoding", "identity") != "identity":
            raise Refusal("bad_request", "Content-Encoding is not supported", remedy="Send the value uncompressed")
        body, timeout_s, now = bytearray(), self._settings.request_timeout_s, asyncio.get_running_loop().time
        deadline = now() + timeout_s
        try:
            async with asyncio.timeout_at(deadline) as timeout:
                async for data in request.content.iter_any():
                    body += data
                    if len(body) > MAX_VALUE_BYTES:
                        raise too_large
                    deadline = min(deadline + len(data) / _MIN_BODY_BYTES_PER_S, now() + timeout_s)
                    timeout.reschedule(deadline)
        except TimeoutError:
            raise Refusal(
                "bad_request",
                "The body did not arrive in time",
                remedy=f"Send at least {_MIN_BODY_BYTES_PER_S} bytes a second, with no pause of {timeout_s:g} s",
            ) from None
        except web.RequestPayloadError:
            raise Refusal("bad_request", "The body is malformed") from None
        return bytes(body)


def _preflight_response(request: web.Request) -> web.Response:
    """Allow all requested headers. Libraries and tracing tools add their own, which the relay ignores."""
    requested = request.headers.get("Access-Control-Request-Headers", "")
    allowed = requested if requested.isascii() and requested.isprintable() else ""
    return web.Response(status=204, headers={**_PREFLIGHT, "Access-Control-Allow-Headers": allowed})


def _header(text: str) -> tuple[str, bytes]:
    name, separator, value = text.partition(":")
    if not name or not separator:
        raise Refusal("bad_request", f"Invalid header: {quoted(text)}", remedy="Use header=NAME:VALUE")
    return _encoded(name).decode(), _encoded(value)


def _encoded(text: str) -> bytes:
    try:
        return text.encode()
    except UnicodeEncodeError:
        raise Refusal("bad_request", f"Invalid UTF-8 in a parameter: {quoted(text)}") from None
