"""Temporary files for rows and events that do not fit in memory."""

import os
import pickle
import tempfile
import weakref
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any

from totalorder.errors import EnvironmentProblem

_CHUNK_BYTES = 1 << 17
"""The memory that one run takes while it is read. A merge reads all runs of a transaction at once."""
_FILE_BYTES = 1 << 30
"""A new file is started at this size, so that space is released even if something is always on disk."""


class _File:
    """An unnamed file that only this process can reach. It is deleted with the last reference, or with the process."""

    def __init__(self, directory: str) -> None:
        self.directory, self.size = directory, 0
        self.file = tempfile.TemporaryFile(dir=directory, prefix="totalorder-cdc-")  # noqa: SIM115
        weakref.finalize(self, self.file.close)


class Run:
    """Items on disk, which can be iterated repeatedly."""

    __slots__ = ("_bounds", "_file")

    def __init__(self, file: _File, bounds: list[int]) -> None:
        self._file, self._bounds = file, bounds

    def __iter__(self) -> Iterator[Any]:
        file, bounds = self._file, self._bounds
        for start, end in zip(bounds, bounds[1:], strict=False):  # noqa: RUF007
            with _reporting(file.directory):
                data = os.pread(file.file.fileno(), end - start, start)
            yield from pickle.loads(data)  # noqa: S301


class Spill:
    """Writes runs to temporary files in a directory, by default the system's."""

    def __init__(self, directory: str | os.PathLike[str] | None = None) -> None:
        self._directory = tempfile.gettempdir() if directory is None else os.fspath(directory)
        self._current: weakref.ref[_File] | None = None

    def check(self) -> None:
        """Raise EnvironmentProblem unless a file can be created."""
        with _reporting(self._directory):
            _File(self._directory)

    def write(self, items: Sequence[Any], size: int) -> Run:
        """Write items that take about `size` bytes of memory."""
        with _reporting(self._directory):
            file = None if self._current is None else self._current()
            if file is None or file.size > _FILE_BYTES:
                file = _File(self._directory)
                self._current = weakref.ref(file)
            bounds, step = [file.size], max(1, len(items) * _CHUNK_BYTES // max(size, 1))
            for start in range(0, len(items), step):
                data = memoryview(pickle.dumps(items[start : start + step], pickle.HIGHEST_PROTOCOL))
                while data:
                    written = os.pwrite(file.file.fileno(), data, file.size)
                    data, file.size = data[written:], file.size + written
                bounds.append(file.size)
        return Run(file, bounds)


@contextmanager
def _reporting(directory: str) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise EnvironmentProblem(
            f"Cannot keep a large transaction in {directory}: {error.strerror}",
            remedy="Set spill_dir (or TMPDIR) to a writable directory with enough space. Nothing is lost",
        ) from error
