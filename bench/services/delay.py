"""A TCP proxy on loopback that adds a millisecond to each round trip, as a database on another machine would."""

import socket
import threading
import time
from contextlib import suppress
from multiprocessing.connection import Connection

from totalorder.local.broker import HOST

_DELAY_S = 0.001


def relay(pipe: Connection, port: int) -> None:
    """Sends the port on which it listens, and then forwards each connection to `port`."""
    with socket.create_server((HOST, 0)) as listener:
        pipe.send(listener.getsockname()[1])
        while True:
            client, _ = listener.accept()
            threading.Thread(target=_connect, args=(client, port), daemon=True).start()


def _connect(client: socket.socket, port: int) -> None:
    with client, socket.create_connection((HOST, port)) as server:
        for end in (client, server):
            end.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        responses = threading.Thread(target=_copy, args=(server, client, 0.0), daemon=True)
        responses.start()
        _copy(client, server, _DELAY_S)
        responses.join()


def _copy(source: socket.socket, target: socket.socket, delay_s: float) -> None:
    with suppress(OSError):
        while data := source.recv(1 << 16):
            if delay_s:
                time.sleep(delay_s)
            target.sendall(data)
    with suppress(OSError):
        target.shutdown(socket.SHUT_WR)
