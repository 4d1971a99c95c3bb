"""`Uplink`: runs the gateway's state machine against a member and Kafka."""

import logging
import random
import re
import threading
import time
from collections.abc import Callable, Mapping
from concurrent.futures import Future, wait
from functools import partial
from typing import TYPE_CHECKING

from totalorder.edge.node import GatewayPort
from totalorder.edge.uplink import formats
from totalorder.edge.uplink.gateway import (
    Action,
    Commit,
    Connect,
    Failure,
    Fence,
    Gateway,
    GatewayState,
    ReadCheckpoint,
)
from totalorder.errors import BrokerUnavailable, Error, Fenced, SettingsError

if TYPE_CHECKING:
    from totalorder.edge.uplink.session import KafkaSession


MAX_TOPIC_CHARS = 249 - len(formats.NAME_PREFIX)
MAX_TIMEOUT_S = 900
"""Brokers refuse a longer transaction timeout by default."""
_LOG = logging.getLogger("totalorder.edge")
_TOPIC = re.compile(rf"(?!\.\.?$)[A-Za-z0-9._-]{{1,{MAX_TOPIC_CHARS}}}")
_POLL_S = 0.1
_TIMEOUTS_PER_ACTION = 3
"""An action has several steps with their own timeouts. This bounds the steps that have none."""


class Uplink:
    """Makes a member a candidate for the gateway, which writes the group's events to Kafka, each once.

    Pass it as `EdgeGroup(uplink=...)`. All candidates of a group must name the same topic and cluster.

    Args:
        topic: The Kafka topic for the group's events. The gateway creates it if it is missing.
        bootstrap_servers: The brokers, as "host:port,host:port". They need not be reachable yet.
        kafka: Kafka client settings by their Java names, such as "security.protocol".
        timeout_s: How long a connection attempt or a transaction may take before the gateway starts again.

    Raises:
        SettingsError: An argument is invalid.
    """

    def __init__(
        self,
        topic: str,
        *,
        bootstrap_servers: str = "localhost:9092",
        kafka: Mapping[str, str] | None = None,
        timeout_s: float = 30.0,
    ) -> None:
        # Members without an uplink do not pay for importing kafka-python.
        from totalorder.kafka.config import check_settings, server_list

        if not isinstance(topic, str) or not _TOPIC.fullmatch(topic) or topic.startswith(formats.NAME_PREFIX):
            raise SettingsError(
                f"Invalid uplink topic: {topic!r}",
                remedy=f"Use 1 to {MAX_TOPIC_CHARS} letters, digits, dots, hyphens and underscores, "
                f"and do not start with {formats.NAME_PREFIX!r}.",
            )
        if not isinstance(timeout_s, int | float) or not 1 <= timeout_s <= MAX_TIMEOUT_S:
            raise SettingsError(f"Invalid uplink timeout: {timeout_s!r}", remedy=f"Use 1 to {MAX_TIMEOUT_S} seconds.")
        server_list(bootstrap_servers)
        check_settings(kafka or {})
        self.topic, self.bootstrap_servers, self.timeout_s = topic, bootstrap_servers, timeout_s
        self.kafka = dict(kafka or {})

    def __repr__(self) -> str:
        return f"Uplink({self.topic!r}, bootstrap_servers={self.bootstrap_servers!r})"

    def run(self, port: GatewayPort, stop: threading.Event) -> None:
        """Acts as a candidate until `stop` is set. `EdgeGroup` calls this in a thread of its own."""
        _Candidate(self, port, stop).run()


class _Stopped(Exception):
    """The member stopped while an action was in progress."""


class _Candidate:
    """One run of an uplink. It retries after every error, so an operator can fix a problem without a restart."""

    def __init__(self, uplink: Uplink, port: GatewayPort, stop: threading.Event) -> None:
        self._uplink, self._port, self._stop = uplink, port, stop
        self._gateway = Gateway()
        self._session = self._new_session()
        self._error_ends_on_connect = True
        self._error: str | None = None
        self._warning: str | None = None
        self._written = self._late = self._missed = 0

    def run(self) -> None:
        try:
            self._report()
            while not self._stop.is_set():
                self._step()
        except _Stopped:
            pass
        finally:
            self._port.set_reachable(False)
            self._session.close()

    def _step(self) -> None:
        action = self._gateway.next_action(time.monotonic(), elected=self._port.elected(), backlog=self._port.read)
        if action is None:
            self._stop.wait(_POLL_S)
            return
        try:
            self._perform(action)
        except Error as error:
            self._session.close()
            self._fail(error)
        self._report()

    def _perform(self, action: Action) -> None:
        gateway = self._gateway
        match action:
            case Connect():
                self._session.close()
                self._session = self._new_session()
                warning = self._call(self._session.connect)
                if warning not in (None, self._warning):
                    _LOG.warning("%s", warning)
                self._warning = warning
                gateway.connected()
                if self._error_ends_on_connect:
                    self._error = None
            case Fence():
                self._call(self._session.fence)
                gateway.fenced()
            case ReadCheckpoint():
                gateway.checkpoint_read(self._call(self._session.read_checkpoint), self._port.uplinked())
                self._port.report_checkpoint(gateway.checkpoint.vector)
                self._error = None
                _LOG.info("Gateway is active: %s writes to %s", self._port.member, self._uplink.topic)
            case Commit():
                self._call(partial(self._session.commit, action))
                gateway.committed(time.monotonic(), action)
                self._port.report_checkpoint(gateway.checkpoint.vector)
                self._count(action)

    def _call[T](self, blocking: Callable[[], T]) -> T:
        """Runs a Kafka call in a daemon thread, so that neither a stop nor a retry waits for a call that hangs."""
        result: Future[T] = Future()

        def work() -> None:
            try:
                result.set_result(blocking())
            except Exception as error:
                result.set_exception(error)

        threading.Thread(target=work, name="totalorder-uplink-call", daemon=True).start()
        limit_s = _TIMEOUTS_PER_ACTION * self._uplink.timeout_s
        deadline = time.monotonic() + limit_s
        while not wait([result], _POLL_S).done:
            if self._stop.is_set():
                raise _Stopped
            if time.monotonic() > deadline:
                raise BrokerUnavailable(f"Kafka did not respond: {self._uplink.bootstrap_servers}, for {limit_s:g} s")
        return result.result()

    def _new_session(self) -> "KafkaSession":
        from totalorder.edge.uplink.session import KafkaSession

        uplink = self._uplink
        return KafkaSession(self._port.group, uplink.topic, uplink.bootstrap_servers, uplink.kafka, uplink.timeout_s)

    def _fail(self, error: Error) -> None:
        if isinstance(error, Fenced):
            failure, level = Failure.FENCED, logging.INFO
        elif isinstance(error, BrokerUnavailable):
            failure, level = Failure.OUTAGE, logging.WARNING
        else:
            failure, level = Failure.REFUSED, logging.ERROR
        if str(error) != self._error:
            _LOG.log(level, "Uplink interrupted, will retry: %s", error)
        self._error = str(error)
        self._error_ends_on_connect = failure is not Failure.REFUSED or self._gateway.state is GatewayState.DISCONNECTED
        self._gateway.failed(time.monotonic(), failure, random.random())

    def _count(self, commit: Commit) -> None:
        self._written += len(commit.records)
        self._late += sum(record.late for record in commit.records)
        for missed in commit.missed:
            self._missed += missed.last - missed.first + 1
            _LOG.error(
                "Events cannot be uplinked: the journal deleted numbers %d to %d of source %016x, which %s lacks",
                *(missed.first, missed.last, missed.source, self._uplink.topic),
            )

    def _report(self) -> None:
        self._port.set_reachable(self._gateway.reachable)
        self._port.report_status(
            {
                "topic": self._uplink.topic,
                "state": self._gateway.state.value,
                "written": self._written,
                "late": self._late,
                "missed": self._missed,
                "error": self._error,
                "warning": self._warning,
            }
        )
