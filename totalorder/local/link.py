"""A child process's connection to `Processes`. It receives commands and sends status updates."""

import contextlib
import json
import os
import queue
import threading
import time
from collections.abc import Callable
from typing import Any

_REPORT_EVERY_S = 0.25


class Link:
    """The connection to the parent process. `spec` holds this process's parameters."""

    def __init__(self) -> None:
        self._out = os.fdopen(os.dup(1), "wb", buffering=0)
        os.dup2(2, 1)
        self._orders: queue.SimpleQueue[dict[str, Any]] = queue.SimpleQueue()
        self._reported_at = 0.0
        threading.Thread(target=self._listen, name="orders", daemon=True).start()
        self.spec = self.await_order()

    def report(self, **status: object) -> None:
        """Sends a status update."""
        self._out.write(json.dumps(status).encode() + b"\n")

    def report_throttled(self, status: Callable[[], dict[str, object]]) -> None:
        """Sends a status update, unless this method sent one a moment ago."""
        now = time.monotonic()
        if now - self._reported_at >= _REPORT_EVERY_S:
            self._reported_at = now
            self.report(**status())

    def order(self) -> dict[str, Any]:
        """Returns the next command, or {} if there is none yet."""
        with contextlib.suppress(queue.Empty):
            return self._orders.get_nowait()
        return {}

    def await_order(self) -> dict[str, Any]:
        """Waits for the next command."""
        return self._orders.get()

    def _listen(self) -> None:
        # Avoid sys.stdin: this thread would hold its lock forever, and the interpreter needs the lock at exit.
        heard = b""
        while chunk := os.read(0, 1 << 16):
            *lines, heard = (heard + chunk).split(b"\n")
            for line in lines:
                self._orders.put(json.loads(line))
        os._exit(1)
