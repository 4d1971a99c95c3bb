"""A proxy on loopback in front of one broker. It can change the advertised address and limit the API versions."""

import contextlib
import socket
import struct
import threading

HOST = "127.0.0.1"
API_VERSIONS = 18
_WITH_ADDRESSES = (3, 10, 60)
"""Metadata, FindCoordinator and DescribeCluster."""


class Gateway:
    """Clients start at `bootstrap_servers`, and the broker's responses send them to another port of the gateway.

    `highest` limits versions by API key, and None removes a request. Like a broker, the gateway disconnects a client
    that exceeds them. `refused` has the key and version of each such request, and `sent` those of the others.
    """

    def __init__(self, target, highest=None):
        self._target, self._highest = (HOST, int(target.rpartition(":")[2])), highest or {}
        self.sent, self.refused = set(), set()
        self._sockets, self._dropping = [], set()
        self._bootstrap, self._advertised = self._listen(), self._listen()
        self.bootstrap_servers = f"{HOST}:{self._bootstrap}"

    def cut_off(self):
        """Makes the advertised address drop all traffic, without closing a connection."""
        self._dropping.add(self._advertised)

    def move(self):
        """Advertises a new address, and cuts off the old one."""
        self.cut_off()
        self._advertised = self._listen()

    def close(self):
        for each in self._sockets:
            _end(each)

    def _listen(self):
        self._sockets.append(listener := socket.create_server((HOST, 0)))
        _start(self._accept, listener)
        return listener.getsockname()[1]

    def _accept(self, listener):
        port = listener.getsockname()[1]
        while True:
            self._sockets.append(client := listener.accept()[0])
            if port not in self._dropping:
                self._sockets.append(broker := socket.create_connection(self._target))
                requests = {}
                _start(self._forward, port, client, broker, self._request, requests)
                _start(self._forward, port, broker, client, self._response, requests)

    def _forward(self, port, source, sink, change, requests):
        sink.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        with contextlib.suppress(OSError), source.makefile("rb") as stream:
            while len(head := stream.read(4)) == 4 and (message := stream.read(int.from_bytes(head))):
                if port in self._dropping or (message := change(message, requests)) is None:
                    break
                if message:
                    sink.sendall(len(message).to_bytes(4) + message)
        if port not in self._dropping:
            _end(sink)

    def _request(self, message, requests):
        key, version = requests[message[4:8]] = struct.unpack_from(">hh", message)
        is_supported = (highest := self._highest.get(key, version)) is not None and version <= highest
        (self.sent if is_supported else self.refused).add((key, version))
        return message if is_supported else None

    def _response(self, message, requests):
        key, version = requests.pop(message[:4])
        if key == API_VERSIONS and message[4:6] == b"\0\0":
            return self._limited(message, version >= 3)
        if key in _WITH_ADDRESSES:
            return message.replace(*(HOST.encode() + port.to_bytes(4) for port in (self._target[1], self._advertised)))
        return message

    def _limited(self, message, is_flexible):
        count, begin, size = (message[6] - 1, 7, 7) if is_flexible else (int.from_bytes(message[6:10]), 10, 6)
        kept = []
        for at in range(begin, begin + count * size, size):
            key, low, high = struct.unpack_from(">hhh", message, at)
            if (limit := self._highest.get(key, high)) is not None:
                kept.append(struct.pack(">hhh", key, min(low, limit), min(high, limit)).ljust(size, b"\0"))
        length = (len(kept) + 1).to_bytes() if is_flexible else len(kept).to_bytes(4)
        return b"".join([message[:6], length, *kept, message[begin + count * size :]])


def _start(call, *arguments):
    def run():
        with contextlib.suppress(OSError):
            call(*arguments)

    threading.Thread(target=run, daemon=True).start()


def _end(sock):
    with contextlib.suppress(OSError):
        sock.shutdown(socket.SHUT_RDWR)
    sock.close()
