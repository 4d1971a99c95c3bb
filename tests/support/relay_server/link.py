"""A network link on loopback that can be slow, hold data back, or break."""

import socket
import threading
import time
from contextlib import contextmanager, suppress


class Link:
    """Forwards connections to the port `target`, at `rate` bytes a second in each direction.

    The first connection that receives the bytes `hold_at` gets nothing from there on, until `cut` is called.
    """

    def __init__(self, target=None, *, rate=None, hold_at=None):
        self.target, self._rate, self._hold_at = target, rate, hold_at
        self._listener = _narrow_socket()
        self._listener.bind(("127.0.0.1", 0))
        self._listener.listen()
        self.port = self._listener.getsockname()[1]
        self.url = f"http://127.0.0.1:{self.port}"
        self._sockets = []
        self._acceptor = threading.Thread(target=self._accept, daemon=True)
        self._acceptor.start()

    def __enter__(self):
        return self

    def __exit__(self, *_):
        _shut_down(self._listener)
        self._acceptor.join()
        self.cut()
        for each in (self._listener, *self._sockets):
            each.close()

    def cut(self):
        """Break the open connections."""
        _shut_down(*self._sockets)

    def _accept(self):
        with suppress(OSError):
            while True:
                near, far = self._listener.accept()[0], _narrow_socket()
                self._sockets += [near, far]
                if far.connect_ex(("127.0.0.1", self.target)):
                    _shut_down(near)
                    continue
                for ends in ((near, far), (far, near)):
                    threading.Thread(target=self._forward, args=ends, daemon=True).start()

    def _forward(self, source, sink):
        with suppress(OSError):
            while data := source.recv(self._rate // 20 if self._rate else 65_536):
                if self._hold_at is not None and self._hold_at in data:
                    end, self._hold_at = data.index(self._hold_at), None
                    sink.sendall(data[:end])
                    return
                sink.sendall(data)
                if self._rate:
                    time.sleep(len(data) / self._rate)
        _shut_down(source, sink)


def _narrow_socket():
    """Return a socket that buffers little, so that the sender sees the link's rate, as it would on a real network."""
    narrow = socket.socket()
    narrow.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 8_192)
    return narrow


def _shut_down(*sockets):
    for each in sockets:
        with suppress(OSError):
            each.shutdown(socket.SHUT_RDWR)


@contextmanager
def reserved_port():
    """Yield a port that refuses connections until a server binds it, and that the kernel assigns to nobody else."""
    with socket.socket() as holder:
        holder.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        holder.bind(("127.0.0.1", 0))
        yield holder.getsockname()[1]
