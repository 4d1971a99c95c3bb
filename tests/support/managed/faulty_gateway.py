"""A Gateway that delays a request, throttles a producer, or forgets its connections."""

import socket
import time

from fakes.brokers import PRODUCE
from managed.gateway import Gateway
from waiting import BOUND_S

END_TRANSACTION = 26


class FaultyGateway(Gateway):
    """The faults of a load balancer and of a quota.

    Attributes:
        delays: An API key. The next such request is kept for `deliver`, and its client is disconnected.
        throttle_ms: The throttle time to put into the next Produce response.
        too_early: The API keys of the requests that arrived on a connection during its throttle time.
        swallowed: The ids of the forgotten connections that a client has used.
    """

    def __init__(self, target, highest=None):
        self.delays = self._delayed = None
        self.throttle_ms, self.too_early, self._muted = 0, [], {}
        self.swallowed, self._known, self._forgotten = set(), {}, set()
        super().__init__(target, highest)

    def deliver(self):
        """Sends the delayed request to the broker, and waits for the response."""
        with socket.create_connection(self._target, BOUND_S) as broker:
            broker.sendall(len(self._delayed).to_bytes(4) + self._delayed)
            assert broker.recv(1)

    def forget(self):
        """Drops all further requests of the current connections, without closing them."""
        self._forgotten.update(self._known)

    def _request(self, message, requests):
        key, connection = int.from_bytes(message[:2]), id(requests)
        self._known[connection] = requests  # This keeps the id unique.
        if connection in self._forgotten:
            self.swallowed.add(connection)
            return b""
        if key == self.delays:
            self.delays, self._delayed = None, message
            return None
        if time.monotonic() < self._muted.get(connection, 0):
            self.too_early.append(key)
        return super()._request(message, requests)

    def _response(self, message, requests):
        if self.throttle_ms and requests[message[:4]][0] == PRODUCE:
            self._muted[id(requests)] = time.monotonic() + self.throttle_ms / 1000
            message, self.throttle_ms = message[:-4] + self.throttle_ms.to_bytes(4), 0
        return super()._response(message, requests)
