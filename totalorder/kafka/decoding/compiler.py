"""Compiles the kernel with numba, in the background, once a process reads enough to repay the time and memory."""

import logging
import time
from collections.abc import Callable
from contextlib import suppress
from functools import cache
from threading import Lock, Thread
from typing import Any, NamedTuple

from totalorder.kafka.decoding import kernel

_LOG = logging.getLogger("totalorder.subscriber")
RATE, BURST = 2_000, 10_000
"""The kernel is loaded when a process has decoded BURST more records than RATE a second allows."""
_BEHIND, _YIELD_S = 2_000, 2.0
"""A response with this many records shows a backlog. Its thread then waits up to this long for a running load."""


class Compiled(NamedTuple):
    """The compiled functions of `kernel`."""

    scan: Callable[..., tuple[int, int, int]]
    inflate: Callable[..., int]
    index_records: Callable[..., None]


@cache
def compile_kernel() -> Compiled:
    """Compiles the kernel or loads it from numba's cache."""
    import numba
    from numba.extending import overload

    extend: Any = overload
    types: Any = numba.types
    # The kernel allocates nothing, and counting references to its arrays would take most of its time.
    options: dict[str, Any] = {"_nrt": False, "no_cfunc_wrapper": True}

    def register(function: Any, body: Any) -> None:
        extend(function, jit_options=options | {"no_cpython_wrapper": True}, strict=False)(lambda *_: body)

    def compiled(function: Any, *arguments: Any) -> Any:
        try:
            return numba.njit([arguments], cache=True, **options)(function)
        except (RuntimeError, OSError):  # No cache directory is writable.
            return numba.njit([arguments], **options)(function)

    if vars(numba.config)["DISABLE_JIT"]:
        raise RuntimeError("NUMBA_DISABLE_JIT is set")
    for function in (*kernel.HELPERS, *kernel.REPLACEMENTS):
        register(function, kernel.REPLACEMENTS.get(function, function))
    data, table = types.Array(types.uint8, 1, "C", readonly=True), types.int64[:, ::1]
    return Compiled(
        compiled(kernel.scan, data, table, table),
        compiled(kernel.inflate, data, table, types.uint8[::1]),
        compiled(kernel.index, data, table, table, table, table),
    )


class Loader:
    """Watches the rate of records. `compiled` is None until the kernel is ready. Any thread may use it."""

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self.compiled: Compiled | None = None
        self._clock, self._counted_at, self._excess = clock, clock(), 0.0
        self._started = Lock()
        self._thread: Thread | None = None

    def count(self, records: int) -> Compiled | None:
        """Notes that records are about to be decoded in Python, and returns the kernel if it is ready by now.

        The loading thread releases the GIL at each file access, and a busy reader would keep it for 5 ms.
        """
        now = self._clock()
        self._excess, self._counted_at = max(0.0, self._excess - RATE * (now - self._counted_at)) + records, now
        if self._excess > BURST and self._started.acquire(blocking=False):
            # Not a daemon: a process that exits while LLVM runs may crash, and would never fill the cache.
            with suppress(RuntimeError):  # The interpreter is shutting down.
                thread = Thread(target=self.load, name="totalorder-compiler", daemon=False)
                thread.start()
                self._thread = thread
        if records >= _BEHIND and self._thread is not None:
            self._thread.join(_YIELD_S)
        return self.compiled

    def load(self) -> None:
        """Loads the kernel now. If that fails, decoding continues in Python."""
        try:
            self.compiled = compile_kernel()
        except Exception as error:
            _LOG.warning("records are decoded more slowly, because numba could not compile the decoder: %r", error)


LOADER = Loader()
