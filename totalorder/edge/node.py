"""Runs a member in a thread of its own, so that neither a busy application nor a disk sync blocks the other."""

import contextlib
import dataclasses
import ipaddress
import os
import re
import secrets
import socket
import sqlite3
import threading
import time
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import Future
from queue import Empty, SimpleQueue
from random import Random
from typing import Any, Protocol

from totalorder.common.user_input import format_address
from totalorder.edge import directory
from totalorder.edge.core.events import EdgeEvent, Missed, Place, StoredEvent
from totalorder.edge.core.member import Member
from totalorder.edge.core.messages import ROUND_S, Address
from totalorder.edge.datagrams import DatagramCodec
from totalorder.edge.faults import read_faults
from totalorder.edge.journal import Journal, explain
from totalorder.edge.keys import parse_keys, read_keys
from totalorder.edge.monitor import LOG, Monitor
from totalorder.edge.network import Network
from totalorder.edge.settings import NodeSettings
from totalorder.errors import Defect, Error, SettingsError, StateError, SubscriptionEnded

_FAULTS_ROUNDS = 5
_CHECK_ROUNDS = 50
_LINGER_ROUNDS = 100
_UPLINK_STOP_ROUNDS = 250
_RESOLVE_S = 10.0
_INBOX_LOW, _INBOX_BATCH = 64, 512


class UplinkRunner(Protocol):
    """What `EdgeGroup(uplink=...)` accepts."""

    def run(self, port: "GatewayPort", stop: threading.Event) -> None:
        """Act as a gateway candidate until `stop` is set. An exception ends the uplink but not the member."""


class Node:
    """Connects a `Member` to its socket, its journal and the application.

    Only the node's thread touches the member. Other threads use the methods that return futures, and these attributes:

    Attributes:
        started: Completes when the member has joined.
        stopped: Completes when the thread has released everything. `error` is then set if it failed.
        inbox: Deliveries that the application has not taken yet.
        handed: The number of the last delivery that the application took. The application sets it.
        acked: The number of the last delivery that the application acknowledged. The application sets it.
    """

    def __init__(self, settings: NodeSettings, uplink: UplinkRunner | None, wake: Callable[[], None]) -> None:
        self.settings, self._uplink, self._wake = settings, uplink, wake
        self.started: Future[None] = Future()
        self.stopped: Future[None] = Future()
        self.started.set_running_or_notify_cancel()
        self.stopped.set_running_or_notify_cancel()
        self.error: Error | None = None
        self.inbox: deque[EdgeEvent | Missed] = deque()
        self.handed = self.acked = 0
        self._queued = self._applied_ack = 0
        self._closing = threading.Event()
        self._lock = threading.Lock()
        self._ended = False
        self._commands: SimpleQueue[tuple[Callable[[Future[Any]], None], Future[Any]]] = SimpleQueue()
        self._publishes: deque[tuple[str, bytes, Future[Place]]] = deque()
        self._uplink_waits: list[tuple[Place, Future[None]]] = []
        self._running: list[Future[Any]] = []
        self._uplink_thread: threading.Thread | None = None
        self._uplink_error: Error | None = None
        self._resolved: dict[Address, list[Address]] = {}
        self._path = settings.directory / directory.JOURNAL

    # For other threads

    def start(self) -> None:
        """Start the thread."""
        threading.Thread(target=self._main, name=f"totalorder-edge-{self.settings.group}", daemon=True).start()

    def close(self) -> None:
        """Make the thread stop gracefully."""
        self._closing.set()

    def failure(self) -> Error:
        """Return the error for a call that comes after the end."""
        return self.error or SubscriptionEnded(
            f"Edge group is closed: {self.settings.group}", remedy="Use it only inside its `async with` block."
        )

    def _submit[Result](self, command: Callable[["Future[Result]"], None]) -> "Future[Result]":
        future: Future[Result] = Future()
        with self._lock:
            if self._ended:
                future.set_exception(self.failure())
            else:
                self._commands.put((command, future))
        return future

    def call[Result](self, function: Callable[[Member], Result]) -> "Future[Result]":
        """Run a function of the member in the node's thread. An exception in it stops the node."""

        def command(future: "Future[Result]") -> None:
            if future.set_running_or_notify_cancel():
                self._running.append(future)
                future.set_result(function(self.member))
                self._running.clear()

        return self._submit(command)

    def publish(self, topic: str, value: bytes) -> "Future[Place]":
        """Publish an event. The future completes when the event is durable."""
        return self._submit(lambda future: self._publishes.append((topic, value, future)))

    def uplinked(self, place: Place) -> "Future[None]":
        """Return a future that completes when the event is known to be in Kafka."""
        return self._submit(lambda future: self._uplink_waits.append((place, future)))

    # Start and end

    def _main(self) -> None:
        try:
            with contextlib.ExitStack() as resources:
                self._open(resources)
                try:
                    self._run()
                    self._leave()
                except Exception as error:
                    self.error = self._explain(error)
                    if self.started.done():  # The application may make no call that would raise the error.
                        LOG.error("The member has stopped. %s", self.error.what)
                status = self.monitor.status()
                status["problems"] += [str(self.error)] if self.error else []
                directory.write_status(self.settings.directory, status)
        except Exception as error:
            self.error = self.error or self._explain(error)
        finally:
            self._end()

    def _explain(self, cause: Exception) -> Error:
        if isinstance(cause, Error):
            return cause
        error = (
            explain(cause, self._path)
            if isinstance(cause, sqlite3.Error)
            else Defect(
                f"Edge member failed: {cause!r}",
                remedy="Start it again; it continues from its journal. Please report this with the traceback.",
            )
        )
        error.__cause__ = cause
        return error

    def _open(self, resources: contextlib.ExitStack) -> None:
        settings, key = self.settings, self.settings.key
        keys = read_keys(key) if isinstance(key, os.PathLike) else parse_keys(key)
        resources.enter_context(directory.locked(settings.directory))
        self.network = resources.enter_context(contextlib.closing(Network(settings.listen)))
        if settings.faults_file:
            self.network.set_faults(read_faults(settings.faults_file))
        self._journal = resources.enter_context(contextlib.closing(Journal(self._path, settings.group)))
        self._inode = self._path.stat().st_ino
        source = secrets.randbits(63)
        host = re.sub(r"[^A-Za-z0-9._-]", "-", socket.gethostname())[:58]
        named = dataclasses.replace(settings.member, name=settings.member.name or f"{host}:{self.network.address[1]}")
        self.member = Member(source, named, self._journal, Random(), self._resolve())
        self._codec = DatagramCodec(settings.group, source, keys)
        self.monitor = Monitor(settings, self.member, self.network, self._codec)
        handed = self._journal.take_last_delivered()
        self._redelivered_up_to = self.member.state.deliveries if handed is None else handed
        self._newcomer = not self.member.state.joined
        self.member.commit()
        if ipaddress.ip_address(self.network.address[0]).is_loopback and not all(
            ipaddress.ip_address(host).is_loopback for host, _ in self.member.membership.seeds
        ):
            raise SettingsError(
                f"Cannot reach other machines from a loopback address: {format_address(self.network.address)}",
                remedy="Listen on 0.0.0.0, or on this machine's address in the site's network.",
            )
        if any(found != [seed] for seed, found in self._resolved.items()):
            threading.Thread(target=self._keep_resolving, name="totalorder-edge-resolver", daemon=True).start()

    def _resolve(self) -> list[Address]:
        for seed in self.settings.join:
            found = self.network.resolve(seed)
            if not found and seed not in self._resolved:
                LOG.warning(
                    "Cannot resolve a join address: %s. The member keeps trying. Check the name, and that it has the "
                    "IP version of the listen address.",
                    format_address(seed),
                )
            self._resolved[seed] = found or self._resolved.get(seed, [])
        return [address for found in self._resolved.values() for address in found]

    def _keep_resolving(self) -> None:
        while not self._closing.wait(_RESOLVE_S):
            self.member.membership.seeds = self._resolve()  # The member only reads this list.

    def _joined(self) -> None:
        if self._newcomer and self.member.was_known:
            LOG.warning(
                "New journal at a known address: %s had no journal, so this member joins as a newcomer. It does not "
                "deliver the events from before now. To get those that the group still has, delete the directory and "
                "start from 'earliest'.",
                self.settings.directory,
            )
        if self._uplink is not None:
            self.monitor.uplink = {}
            self._uplink_thread = threading.Thread(
                target=self._run_uplink, args=(self._uplink,), name="totalorder-edge-uplink", daemon=True
            )
            self._uplink_thread.start()
        directory.write_status(self.settings.directory, self.monitor.status())
        self.started.set_result(None)

    def _run_uplink(self, uplink: UplinkRunner) -> None:
        port = GatewayPort(self)
        try:
            uplink.run(port, self._closing)
        except Exception as cause:
            if not self._closing.is_set():
                error = cause if isinstance(cause, Error) else Defect(f"Uplink failed: {cause!r}")
                LOG.error("The uplink has stopped: %s", error, exc_info=error is not cause)
                port.report_status({**(self.monitor.uplink or {}), "state": "stopped", "error": str(error)})
                self._uplink_error = error
        finally:
            port.set_reachable(False)

    def _leave(self) -> None:
        """Run on until a peer has this member's events and the uplink has stopped, then save the last state."""
        member, start = self.member, self.member.state.round
        if not member.state.joined:
            self._journal.rollback()
            return
        while True:
            self._next_round()
            waited, confirmed = member.state.round - start, member.confirm()
            # A member that has just started may not have heard its peers yet.
            max_rounds = _LINGER_ROUNDS if member.membership.live() else _LINGER_ROUNDS // 4
            spreading = not confirmed and member.membership.contacts() and waited < max_rounds
            uplinking = self._uplink_thread and self._uplink_thread.is_alive() and waited < _UPLINK_STOP_ROUNDS
            if not spreading and not uplinking:
                break
        if not confirmed and member.membership.contacts():
            LOG.warning(
                "Events not confirmed: no peer has confirmed this member's last events. They are in %s, and the "
                "member sends them when it runs again.",
                self._path,
            )
        self._journal.set_last_delivered(max(self.handed, self._redelivered_up_to))
        member.commit()

    def _end(self) -> None:
        self._closing.set()
        with self._lock:
            self._ended = True
        waiting: list[Future[Any]] = [future for _, _, future in self._publishes]
        waiting += [future for _, future in self._uplink_waits]
        while not self._commands.empty():
            waiting.append(self._commands.get()[1])
        for future in [self.started, *self._running, *(f for f in waiting if f.set_running_or_notify_cancel())]:
            if not future.done():
                future.set_exception(self.failure())
        self.stopped.set_result(None)
        self._wake()

    # Rounds

    def _run(self) -> None:
        self._due = time.monotonic()
        while not self._closing.is_set():
            self._next_round()
            if not self.started.done() and self.member.state.joined:
                self._joined()

    def _next_round(self) -> None:
        """Serve commands until the next round is due, and run it."""
        self._serve(0)
        while (wait_s := self._due - time.monotonic()) > 0:
            self._serve(wait_s)
        # Missed rounds are not made up for: a round must leave the peers time to be heard.
        self._due = max(self._due + ROUND_S, time.monotonic() + ROUND_S / 2)
        member = self.member
        self._receive()
        if self.acked > self._applied_ack:
            self._applied_ack = self.acked
            member.ack(self._applied_ack)
        for message, addresses in member.tick():
            self.network.send(self._codec.seal(message), addresses)
        if self._queued < member.state.deliveries and len(self.inbox) < _INBOX_LOW:
            items = member.read(self._queued, _INBOX_BATCH, self._redelivered_up_to)
            self._queued = items[-1].number if items else member.state.deliveries
            self.inbox.extend(items)
            self._wake()
        if self._uplink_waits:
            self._uplink_waits = [wait for wait in self._uplink_waits if not self._settle(*wait)]
        if self.settings.faults_file and member.state.round % _FAULTS_ROUNDS == 0:
            with self._keeping("faults"):
                self.network.set_faults(read_faults(self.settings.faults_file))
        if member.state.round % _CHECK_ROUNDS == 0:
            self._check()

    def _serve(self, wait_s: float) -> None:
        try:
            command, future = self._commands.get(timeout=wait_s)
        except Empty:
            pass
        else:
            command(future)
            for _ in range(self._commands.qsize()):
                command, future = self._commands.get()
                command(future)
        places = []
        while self._publishes and self.member.can_publish and not self._closing.is_set():
            topic, value, sent = self._publishes.popleft()
            if sent.set_running_or_notify_cancel():
                self._running.append(sent)
                places.append(self.member.publish(topic, value, time.time_ns() // 1000))
        if places:
            self.member.commit()
            for sent, place in zip(self._running, places, strict=True):
                sent.set_result(place)
            self._running.clear()

    def _receive(self) -> None:
        open_datagram, receive, counts = self._codec.open, self.member.receive, self._codec.counts
        rejected = counts["rejected"]
        for datagram, address in self.network.receive():
            opened = open_datagram(datagram)
            if opened is not None:
                receive(opened[0], address, opened[1])
            elif counts["rejected"] > rejected:
                rejected = counts["rejected"]
                self.monitor.warn(
                    "rejected",
                    "Datagram rejected: one from %s failed authentication. If that is a member, it has another key or "
                    "group name.",
                    format_address(address),
                )

    def _settle(self, place: Place, future: "Future[None]") -> bool:
        state = self.member.log.sources.get(place.source)
        written = state is not None and state.uplinked >= place.sequence
        if not (written or self._uplink_error or future.cancelled()):
            return False
        if future.set_running_or_notify_cancel():
            if written:
                future.set_result(None)
            else:
                future.set_exception(self._uplink_error)
        return True

    @contextlib.contextmanager
    def _keeping(self, what: str) -> Iterator[None]:
        try:
            yield
        except SettingsError as error:
            self.monitor.warn(f"{what} file", "%s. The member keeps its current %s.", error.what, what)

    def _check(self) -> None:
        try:
            intact = self._path.stat().st_ino == self._inode
        except OSError:
            intact = False
        if not intact:
            raise StateError(
                f"Journal was deleted or replaced while the member was running: {self._path}",
                remedy="Start the member again. Without a journal, it joins as a newcomer.",
            )
        if isinstance(self.settings.key, os.PathLike) and os.path.isfile(self.settings.key):  # A pipe is read once.
            with self._keeping("keys"):
                if (keys := read_keys(self.settings.key)) != self._codec.keys:
                    self._codec.set_keys(keys)
                    LOG.info("Keys reloaded: %s has %d", os.fspath(self.settings.key), len(keys))
        if self._publishes:
            self._publishes = deque(item for item in self._publishes if not item[2].cancelled())
        self.monitor.check()
        directory.write_status(self.settings.directory, self.monitor.status())


class GatewayPort:
    """What a member offers to its gateway, with the names of the `group` and the `member`. Any thread may use it."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self.group, self.member = node.settings.group, node.member.settings.name

    def _result[Result](self, function: Callable[[Member], Result], after_end: Result) -> Result:
        future = self._node.call(function)
        return after_end if future.exception() else future.result()

    def set_reachable(self, reachable: bool) -> None:
        """Report whether this member can reach Kafka. Only members that can are candidates. At first it cannot."""
        self._node.call(lambda member: member.set_reachable(reachable))

    def elected(self) -> bool:
        """Return whether this member has the least name among the live candidates. Two members may both think so."""
        return self._result(lambda member: member.elected, False)

    def read(self, vector: Mapping[int, int], limit: int = 500) -> list[StoredEvent]:
        """Return up to `limit` events beyond the vector, sorted by place, with at most about 1 MB of values.

        The list ends before the first event that the member has held for less than 2 s, and before any event that is
        known to be missing. It is empty once the member has stopped.
        """
        return self._result(lambda member: member.read_for_uplink(vector, limit), [])

    def uplinked(self) -> Mapping[int, int]:
        """Return the vector of the events that the group knows to be in Kafka."""
        sources = self._node.member.log.sources
        return self._result(lambda _: {s: state.uplinked for s, state in sources.items() if state.uplinked}, {})

    def report_checkpoint(self, vector: Mapping[int, int]) -> None:
        """Report that Kafka has committed these events. The member passes this on, and journals may then trim them."""
        copy = dict(vector)
        self._node.call(lambda member: member.report_checkpoint(copy))

    def report_status(self, status: Mapping[str, str | int | float | bool | None]) -> None:
        """Set what `totalorder edge status` shows about the uplink."""
        self._node.monitor.uplink = dict(status)
