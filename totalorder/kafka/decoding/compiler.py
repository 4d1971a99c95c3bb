"""Compiles the kernel with numba, in the background, once a process reads enough to repay the time and memory."""

import logging
import os
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import cache
from threading import Event, Lock, RLock, Thread, current_thread
from typing import Any, NamedTuple, cast

from totalorder.kafka.decoding import kernel

_LOG = logging.getLogger("totalorder.subscriber")
RATE, BURST = 2_000, 10_000
"""The kernel is loaded when a process has decoded BURST more records than RATE a second allows."""
_BEHIND, _YIELD_S = 2_000, 2.0
"""A response with this many records shows a backlog. Its thread then waits up to this long for a running load."""
_PAUSE_S = 0.0001
_SWITCH_S = 0.0005
"""Python's switch interval during a load. With its usual 5 ms, each system call of a poll would take that long."""
_POLL_S, _MAX_PAUSED = 0.02, 0.7
"""The longest pause of a load for the work that follows a fetch, and the largest share of its time in pauses."""
_FORK_S = 120.0
"""How long a fork waits for a running load."""


class Compiled(NamedTuple):
    """The compiled functions of `kernel`."""

    scan: Callable[..., tuple[int, int, int]]
    inflate: Callable[..., int]
    index_records: Callable[..., None]
    find_header: Callable[..., None]


@cache
def compile_kernel() -> Compiled:
    """Compiles the kernel or loads it from numba's cache."""
    import numba
    from numba.extending import overload

    from totalorder import _jit

    extend: Any = overload
    types: Any = numba.types
    # The kernel allocates nothing, and counting references to its arrays would take most of its time.
    options: dict[str, Any] = {"_nrt": False, "no_cfunc_wrapper": True}

    def register(function: Any, body: Any) -> None:
        extend(function, jit_options=options | {"no_cpython_wrapper": True}, strict=False)(lambda *_: body)

    def compiled(function: Any, *arguments: Any) -> Any:
        dispatcher: Any = _jit.compiled(function, **options)
        dispatcher.compile(arguments)
        dispatcher.disable_compile()
        return dispatcher

    if vars(numba.config)["DISABLE_JIT"]:
        raise RuntimeError("NUMBA_DISABLE_JIT is set")
    for function in (*kernel.HELPERS, *kernel.REPLACEMENTS):
        register(function, kernel.REPLACEMENTS.get(function, function))
    data, table = types.Array(types.uint8, 1, "C", readonly=True), types.int64[:, ::1]
    return Compiled(
        compiled(kernel.scan, data, table, table),
        compiled(kernel.inflate, data, table, types.uint8[::1]),
        compiled(kernel.index, data, table, table, table, table, types.boolean),
        compiled(kernel.find_header, data, table, data),
    )


def _compile_cooperatively(give_way: Callable[..., None]) -> Compiled:
    """Calls `compile_kernel`, and lets other threads run, even if gevent or eventlet has made them greenlets."""
    if (monkey := sys.modules.get("gevent.monkey")) and monkey.is_module_patched("threading"):
        return cast("Compiled", sys.modules["gevent"].get_hub().threadpool.apply(compile_kernel))
    if not ((patcher := sys.modules.get("eventlet.patcher")) and patcher.is_monkey_patched("thread")):
        tracer = sys.gettrace()
        sys.settrace(tracer or give_way)
        try:
            return compile_kernel()
        finally:
            sys.settrace(tracer)
    # eventlet's locks cannot wake a waiter in another system thread, so this one yields between numba's steps.
    from numba.core import event

    class Pause(event.Listener):
        def on_start(self, _: object) -> None:
            if current_thread() is loading:
                time.sleep(_PAUSE_S)

        def on_end(self, _: object) -> None: ...

    loading, pause = current_thread(), Pause()
    with event.install_listener("numba:compiler_lock", pause), event.install_listener("numba:run_pass", pause):
        return compile_kernel()


@contextmanager
def _switching_often() -> Iterator[None]:
    before = sys.getswitchinterval()
    sys.setswitchinterval(min(before, _SWITCH_S))
    own = sys.getswitchinterval()
    try:
        yield
    finally:
        if sys.getswitchinterval() == own:  # Otherwise the application has changed it.
            sys.setswitchinterval(before)


class Loader:
    """Watches the rate of records. `compiled` is None until the kernel is ready. Any thread may use it."""

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self.compiled: Compiled | None = None
        self._clock, self._counted_at, self._excess = clock, clock(), 0.0
        self._started, self._loading = Lock(), RLock()
        self._thread: Thread | None = None
        self._idle, self._busy_until, self._began_at, self._paused_s = Event(), 0.0, 0.0, 0.0
        self._is_awaited = True

    def note_waiting(self, *, is_waiting: bool) -> None:
        """Notes that a fetch loop starts or stops waiting for the brokers. A load runs mainly during those waits."""
        if self._thread is not None and self.compiled is None:
            self._busy_until = 0.0 if is_waiting else time.monotonic() + _POLL_S
            (self._idle.set if is_waiting else self._idle.clear)()

    def _give_way(self, *_: object) -> None:
        """Runs before each call of a load. A poll releases the GIL dozens of times, and would wait for it each time."""
        if self._is_awaited:
            sys.settrace(None)  # Tracing makes a load take half as long again.
        elif (now := time.monotonic()) < self._busy_until and self._paused_s < _MAX_PAUSED * (now - self._began_at):
            self._idle.wait(self._busy_until - now)
            self._paused_s += time.monotonic() - now

    def count(self, records: int) -> Compiled | None:
        """Notes that records are about to be decoded in Python, and returns the kernel if it is ready by now."""
        now = self._clock()
        self._excess, self._counted_at = max(0.0, self._excess - RATE * (now - self._counted_at)) + records, now
        if self._excess > BURST and self._started.acquire(blocking=False):
            self._is_awaited, self._began_at = False, time.monotonic()
            # Not a daemon: a process that exits while LLVM runs may crash, and would never fill the cache.
            with suppress(RuntimeError):  # The interpreter is shutting down.
                thread = Thread(target=self.load, name="totalorder-compiler", daemon=False)
                thread.start()
                self._thread = thread
        if records >= _BEHIND and self._thread is not None:
            self._is_awaited = True
            self._thread.join(_YIELD_S)
        return self.compiled

    def load(self) -> None:
        """Loads the kernel now. If that fails, decoding continues in Python."""
        try:
            with self._loading, _switching_often():
                self.compiled = _compile_cooperatively(self._give_way)
        except Exception as error:
            _LOG.warning("records are decoded more slowly, because numba could not compile the decoder: %s", error)

    def before_fork(self) -> None:
        """Waits for a running load and delays a new one, because a child would inherit numba's locks for good."""
        if self._thread is not None and self._thread is not current_thread() and self._thread.is_alive():
            _LOG.info("the fork waits until numba has compiled the decoder")
            self._thread.join(_FORK_S)
        self._loading.acquire(timeout=_FORK_S)

    def after_fork_in_parent(self) -> None:
        """Allows loading again."""
        with suppress(RuntimeError):  # The wait timed out or was interrupted.
            self._loading.release()

    def after_fork_in_child(self) -> None:
        """Lets a child without the kernel load it."""
        self._started, self._loading, self._idle, self._thread = Lock(), RLock(), Event(), None


LOADER = Loader()
os.register_at_fork(
    before=LOADER.before_fork, after_in_parent=LOADER.after_fork_in_parent, after_in_child=LOADER.after_fork_in_child
)
