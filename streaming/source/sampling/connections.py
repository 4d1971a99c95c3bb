"""The sampler's connections, one for each broker. They are opened in the background."""

import math
import time
from collections.abc import Callable, Collection, Iterable, Mapping
from concurrent.futures import Future
from functools import partial

from totalorder.common.backoff import backoff_s
from totalorder.errors import BrokerUnavailable, Error, SettingsError
from totalorder.kafka.connection.broker import BrokerConnection, Connector
from totalorder.kafka.connection.protocol import Address, ResponseError
from totalorder.kafka.fetching.background import Background

CALL_THREAD = "totalorder-look-errand"
CONNECT_S = 5.0
FIRST_PAUSE_S, LONGEST_PAUSE_S = 0.05, 1.0
_ANSWER_S = 10.0
"""A connection is replaced if its broker has not responded for this long."""


class Backoff:
    """Exponential backoff between retries."""

    def __init__(self) -> None:
        self._tries = 0
        self.next_s = 0.0

    def tried(self, now_s: float) -> None:
        self._tries += 1
        self.next_s = now_s + backoff_s(self._tries, FIRST_PAUSE_S, LONGEST_PAUSE_S)


class Connections:
    """Only the sampler's thread uses it.

    Attributes:
        wires: The open connections.
        expires_s: When the first of their logins expires.
        last_error: The newest reason why a broker could not be reached, for the log.
    """

    def __init__(self, bootstrap_servers: str, kafka: Mapping[str, str]) -> None:
        self._connector = Connector(bootstrap_servers, kafka)
        self._opening: dict[Address, Future[BrokerConnection]] = {}
        self._backoffs: dict[Address, Backoff] = {}
        self._has_connected = False
        self.wires: dict[Address, BrokerConnection] = {}
        self.expires_s = math.inf
        self.last_error = ""

    def open_missing(self, addresses: Iterable[Address], now_s: float) -> None:
        """Starts connecting to those of the brokers that have no connection, or one whose login is about to expire."""
        for address in addresses:
            backoff = self._backoffs.setdefault(address, Backoff())
            is_due = address not in self.wires or now_s >= self.wires[address].expires_s
            if is_due and address not in self._opening and now_s >= backoff.next_s:
                backoff.tried(now_s)
                connect = partial(self._connector.open, address, CONNECT_S)
                self._opening[address] = Background(CALL_THREAD, connect).future

    def collect(self) -> None:
        """Takes over the connections that have been established."""
        for address in [address for address, call in self._opening.items() if call.done()]:
            try:
                wire = self._opening.pop(address).result()
            except (BrokerUnavailable, SettingsError) as error:
                self.tolerate(error)
                continue
            if (old := self.wires.pop(address, None)) is not None:
                old.close()
            self.wires[address], self._has_connected = wire, True
            self.expires_s = min(wire.expires_s for wire in self.wires.values())

    def tolerate(self, error: Error) -> None:
        """Notes an error. A rejected login is raised until a connection succeeds, since starting brokers reject all."""
        if isinstance(error, SettingsError) and not self._has_connected:
            raise error
        self.last_error = error.what

    def send(self, wire: BrokerConnection, encode: Callable[[BrokerConnection], bytes]) -> bool:
        """Sends a request, and returns whether that was possible. A late response to an earlier one is discarded."""
        try:
            if wire.is_in_flight and wire.receive() is None:
                if time.monotonic() - wire.asked_s > _ANSWER_S:
                    raise wire.lost(f"timed out after {_ANSWER_S:g} s")
                return False
            wire.send_request(encode(wire))
        except (BrokerUnavailable, ResponseError) as error:
            self.drop(wire, error)
            return False
        return True

    def drop(self, wire: BrokerConnection, error: Error) -> None:
        """Closes a connection that has failed."""
        self.wires.pop(wire.address).close()
        self.last_error = error.what

    def keep_only(self, addresses: Collection[Address]) -> None:
        """Closes the connections to all other brokers."""
        for address in self.wires.keys() - addresses:
            self.wires.pop(address).close()

    def reset_backoffs(self) -> None:
        """Lets the next failure be retried at once."""
        self._backoffs.clear()

    def close(self) -> None:
        """Closes all connections, including those that are still being opened."""
        for opening in self._opening.values():
            opening.add_done_callback(_close_opened)
        self.keep_only(())


def _close_opened(opened: Future[BrokerConnection]) -> None:
    if opened.exception() is None:
        opened.result().close()
