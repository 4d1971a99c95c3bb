"""Compiles the kernels of all packages with numba, and repairs their cache on disk."""

from collections.abc import Callable
from contextlib import suppress
from importlib.util import find_spec
from typing import Any, cast

from totalorder.errors import EnvironmentProblem

if _HAS_NUMBA := find_spec("numba") is not None:
    import numba
    from numba.core.errors import NumbaError


def compiled[**P, R](function: Callable[P, R], **options: Any) -> Callable[P, R]:
    """Like `numba.njit(cache=True)`, but it replaces damaged cache files, and also works if it cannot write any.

    Without numba, the function runs as Python. That suffices for `totalorder.testing`, and the jobs require numba.
    """
    if not _HAS_NUMBA:
        return function
    try:
        dispatcher: Any = numba.njit(cache=True, **options)(function)
    except RuntimeError:  # Neither the package directory nor the user's cache directory is writable.
        return cast("Callable[P, R]", numba.njit(**options)(function))
    if vars(numba.config)["DISABLE_JIT"]:
        return function
    load = dispatcher.compile

    def load_or_repair(signature: Any) -> Any:
        for _ in range(2):
            try:
                return load(signature)
            except NumbaError, EnvironmentProblem:  # The latter is from a kernel that this one calls.
                raise
            except Exception as error:  # Unpickling a damaged file can raise anything.
                failure = error
            with suppress(OSError):
                numba.njit(cache=True)(function).recompile()  # It has no signatures, so this only empties the cache.
        raise EnvironmentProblem(
            f"Cannot compile {function.__name__} or load it from numba's cache: {failure!r}",
            remedy=f"Delete {dispatcher.stats.cache_path}, or set NUMBA_CACHE_DIR to a writable directory",
        ) from failure

    dispatcher.compile = load_or_repair
    return cast("Callable[P, R]", dispatcher)
