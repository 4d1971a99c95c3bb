"""Calls a function in new processes, because Python fixes its hash seed at the start.

A function of a module is sent by name, and the process imports that module. A lambda, a local function or a function of
the main script is sent as code, so the main script never runs again.
"""

import importlib.util
import io
import marshal
import os
import pickle
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from importlib.machinery import ModuleSpec
from pathlib import Path
from types import CellType, CodeType, FunctionType, ModuleType
from typing import Any

_MARK = "TOTALORDER_CHECK_PROCESS"
_TIMEOUT_S = 120.0
_AT_ONCE = 4
_MAIN = "import sys; sys.path[:] = sys.argv[2:]; from totalorder.testing.processes import serve; serve(sys.argv[1])"


class ProcessFailed(Exception):
    """The function cannot be sent to a new process, or has failed there."""


def is_child() -> bool:
    """Return whether this is such a process. A module that it imports must not start further ones."""
    return _MARK in os.environ


def call_with_hash_seeds[T](
    function: Callable[[], T], seeds: Sequence[int], prepare: Callable[[], None] | None = None
) -> list[T]:
    """Return the function's result for each seed. `prepare` runs before its imports. Raises ProcessFailed."""
    request = io.BytesIO()
    pickle.dump(_module_files(), request)
    pickle.dump(prepare, request)
    try:
        _Pickler(request).dump(function)
    except Exception as error:  # an object's `__reduce__` may raise anything
        raise ProcessFailed(f"{type(error).__name__}: {error}") from error

    with ThreadPoolExecutor(_AT_ONCE, "totalorder-testing") as pool:
        return list(pool.map(lambda seed: _call(request.getvalue(), seed), seeds))


def _call(request: bytes, seed: int) -> Any:
    environment = os.environ | {"PYTHONHASHSEED": str(seed), _MARK: "1"}
    with tempfile.TemporaryDirectory(prefix="totalorder-check-") as folder:
        result = Path(folder, "result")
        words = [sys.executable, "-c", _MAIN, str(result), *map(str, sys.path)]
        try:
            ended = subprocess.run(
                words, input=request, env=environment, capture_output=True, timeout=_TIMEOUT_S, check=False
            )
        except (OSError, subprocess.TimeoutExpired) as error:
            raise ProcessFailed(f"the process has not started or ended: {type(error).__name__}") from error
        if ended.returncode or not result.exists():
            last_line = ended.stderr.decode(errors="replace").strip().rpartition("\n")[2]
            raise ProcessFailed(last_line or f"the process has ended with the code {ended.returncode}")
        return pickle.loads(result.read_bytes())  # noqa: S301


def serve(result_path: str) -> None:
    """In the new process, read the function from standard input, call it, and write its result to the file."""
    request = io.BytesIO(sys.stdin.buffer.read())
    sys.meta_path.append(_FileFinder(pickle.load(request)))  # noqa: S301
    if (prepare := pickle.load(request)) is not None:  # noqa: S301
        prepare()
    function = pickle.load(request)  # noqa: S301
    Path(result_path).write_bytes(pickle.dumps(function()))


# --- modules ----------------------------------------------------------------------------------------------------------


def _module_files() -> dict[str, str]:
    """Return the source file of each loaded module, and "" for each package above one that has no file."""
    files = {}
    for name, module in list(sys.modules.items()):
        file = vars(module).get("__file__") if type(module) is ModuleType else None
        if isinstance(file, str) and file.endswith(".py"):
            files[name] = file
    for name in list(files):
        package = name
        while package := package.rpartition(".")[0]:
            files.setdefault(package, "")
    return files


class _FileFinder:
    """Finds the modules that were loaded from a path, as pytest may load a test."""

    def __init__(self, files: dict[str, str]) -> None:
        self._files = files

    def find_spec(self, name: str, *_: object, **__: object) -> ModuleSpec | None:
        if name not in self._files:
            return None
        if not self._files[name]:
            return ModuleSpec(name, None, is_package=True)
        return importlib.util.spec_from_file_location(name, self._files[name])


# --- functions --------------------------------------------------------------------------------------------------------


class _Pickler(pickle.Pickler):
    def reducer_override(self, value: Any) -> Any:
        if isinstance(value, ModuleType):
            return importlib.import_module, (value.__name__,)
        if isinstance(value, CellType):
            return _new_cell, (), [value.cell_contents], None, None, _fill_cell
        if isinstance(value, type) and value.__module__ == "__main__":
            raise pickle.PicklingError(f"the class {value.__name__} is defined in the main script")
        if isinstance(value, FunctionType) and not _has_name(value):
            return _reduced(value)
        return NotImplemented


def _has_name(function: FunctionType) -> bool:
    """Return whether importing the function's module and name gives this very function."""
    found: Any = sys.modules.get(function.__module__)
    for name in function.__qualname__.split("."):
        found = getattr(found, name, None)
    return function.__module__ != "__main__" and getattr(found, "__func__", found) is function


def _reduced(function: FunctionType) -> tuple[Any, ...]:
    """Whatever may refer back to the function is set after its creation."""
    module = function.__globals__["__name__"]
    used = {}
    if module == "__main__":
        used = {name: function.__globals__[name] for name in _names(function.__code__) if name in function.__globals__}
    arguments = marshal.dumps(function.__code__), module, function.__closure__
    state = used, function.__defaults__, function.__kwdefaults__, function.__annotations__, vars(function)
    return _new_function, arguments, state, None, None, _fill_function


def _names(code: CodeType) -> Iterator[str]:
    yield from code.co_names
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _names(constant)


def _new_function(code: bytes, module: str, closure: tuple[CellType, ...] | None) -> FunctionType:
    return FunctionType(marshal.loads(code), vars(importlib.import_module(module)), closure=closure)  # noqa: S302


def _fill_function(function: FunctionType, state: tuple[Any, ...]) -> None:
    used, function.__defaults__, function.__kwdefaults__, function.__annotations__, attributes = state
    function.__globals__.update(used)
    vars(function).update(attributes)


def _new_cell() -> CellType:
    return CellType()


def _fill_cell(cell: CellType, state: list[object]) -> None:
    (cell.cell_contents,) = state
