"""The HTTP server for `/metrics`, `/healthz` and `/readyz`."""

import logging
import socket
import socketserver
import threading
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from http import HTTPStatus
from typing import Any, Protocol, Self

from prometheus_client import CollectorRegistry, MetricsHandler, ProcessCollector
from prometheus_client.core import Metric

from totalorder import __version__
from totalorder.errors import Error, SettingsError
from totalorder.monitoring.families import Families

MAX_CONNECTIONS = 32
"""Further connections are closed at once, so that clients cannot use up the threads of the process."""
_CLIENT_TIMEOUT_S = 5.0
_REFRESH_S = 10.0
_NOT_STARTED = ("starting", "waiting for a site")
_LOG = logging.getLogger("totalorder.monitoring")


@dataclass(frozen=True, kw_only=True)
class Health:
    """The responses to the probes.

    Attributes:
        state: A few fixed words, such as "ok" or "starting". They are the body of each response.
        live: False if only a restart can help.
    """

    state: str = "ok"
    live: bool = True

    @property
    def ready(self) -> bool:
        """Whether the process is doing its work."""
        return self.state == "ok"

    @property
    def started(self) -> bool:
        """Whether the process may replace another in a rollout. Unlike `ready`, this holds for a standby."""
        return self.live and self.state not in _NOT_STARTED


class Component(Protocol):
    """The part of a process that is monitored. The server's threads call its methods."""

    name: str
    families: Families

    def health(self) -> Health:
        """Returns the current health."""

    def collect(self) -> Iterable[Metric]:
        """Returns the current metrics."""


class _Collector:
    """Adds the metrics that every component has."""

    def __init__(self, component: Component) -> None:
        self._component = component

    def collect(self) -> Iterator[Metric]:
        component, name = self._component, self._component.name
        yield component.families.gauge(
            "info", "The kind of process and its release.", {(name, __version__): 1}, "component", "version"
        )
        ready = {name: component.health().ready}
        yield component.families.gauge("ready", "1 if /readyz succeeds.", ready, "component")
        yield from component.collect()


def registry_of(component: Component) -> CollectorRegistry:
    """Returns a registry with the metrics of a component and of the Python process."""
    registry = CollectorRegistry()
    registry.register(_Collector(component))
    ProcessCollector(registry=registry)
    return registry


class _Handler(MetricsHandler):
    server: "_Server"
    timeout = _CLIENT_TIMEOUT_S
    server_version, sys_version = "totalorder", ""

    def do_GET(self) -> None:  # noqa: N802
        path = self.path.partition("?")[0]
        try:
            if path == "/metrics":
                self.registry = self.server.registry
                super().do_GET()
            elif path in ("/healthz", "/readyz"):
                health = self.server.component.health()
                passes = health.live if path == "/healthz" else health.ready
                if self.path == "/healthz?started":
                    passes = health.started
                self._respond(HTTPStatus.OK if passes else HTTPStatus.SERVICE_UNAVAILABLE, health.state)
            else:
                self._respond(HTTPStatus.NOT_FOUND, "The paths are /metrics, /healthz and /readyz")
        except OSError:
            raise
        except Exception:
            _LOG.exception("Cannot respond to %s", path)
            self._respond(HTTPStatus.INTERNAL_SERVER_ERROR, "See the log of the process")

    def _respond(self, status: HTTPStatus, text: str) -> None:
        body = f"{text}\n".encode()
        self.send_response(status)
        self.send_header("Content-Type", "text/plain; charset=utf-8")
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)


class _Server(socketserver.ThreadingTCPServer):
    allow_reuse_address = daemon_threads = True
    request_queue_size = MAX_CONNECTIONS

    def __init__(self, host: str, port: int, component: Component) -> None:
        self.address_family = socket.AF_INET6 if ":" in host else socket.AF_INET
        self.component, self.registry = component, registry_of(component)
        self._slots = threading.Semaphore(MAX_CONNECTIONS)
        super().__init__((host, port), _Handler)

    def verify_request(self, *_: Any) -> bool:
        return self._slots.acquire(blocking=False)

    def finish_request(self, request: Any, client_address: Any) -> None:
        try:
            super().finish_request(request, client_address)
        except OSError, ValueError:
            pass  # The client has disconnected, or its request is malformed.
        finally:
            self._slots.release()


@contextmanager
def serving(component: Component, port: int, host: str = "127.0.0.1") -> Iterator[int]:
    """Serves a component's metrics and health from a background thread during the block.

    Args:
        component: What to report on.
        port: The TCP port, or 0 for any free one.
        host: The address to listen on.

    Yields:
        The port.

    Raises:
        SettingsError: The address is invalid or in use.
    """
    try:
        server = _Server(host.removeprefix("[").removesuffix("]") or "127.0.0.1", port, component)
    except (OSError, OverflowError, TypeError, UnicodeError) as error:
        raise SettingsError(
            f"Cannot serve metrics on {host!r} port {port}: {getattr(error, 'strerror', None) or error}",
            remedy="Give each process its own --metrics-port, and a --metrics-host that belongs to this machine",
        ) from None
    with server:
        threading.Thread(target=server.serve_forever, name="totalorder-metrics", daemon=True).start()
        try:
            yield server.server_address[1]
        finally:
            server.shutdown()


class Refresher[T]:
    """Repeats a slow measurement in the background, so that a scrape never waits for Kafka.

    It calls `measure` at intervals during a `with` block, and `close` afterwards, both in its own thread.

    Attributes:
        value: The newest result. It is None before the first one and after a failure, so it is never out of date.
    """

    def __init__(self, measure: Callable[[], T | None], close: Callable[[], None]) -> None:
        self.value: T | None = None
        self._measure = measure
        self._close = close
        self._stopping = threading.Event()

    def __enter__(self) -> Self:
        threading.Thread(target=self._run, name="totalorder-refresher", daemon=True).start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stopping.set()  # The process does not wait for a request to a broker that may be down.

    def _run(self) -> None:
        logged = ""
        while not self._stopping.is_set():
            try:
                self.value, logged = self._measure(), ""
            except Exception as error:  # Monitoring must neither stop the process nor end unnoticed.
                self.value = None
                if str(error) != logged:
                    logged = str(error)
                    _LOG.warning("Cannot measure the lag: %s", error, exc_info=not isinstance(error, Error))
            self._stopping.wait(_REFRESH_S)
        self._close()
