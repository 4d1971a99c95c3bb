"""Tests how totalorder's Python daemon runs Spark's workers."""

import socket
import subprocess
import sys
from collections.abc import Iterator
from importlib.util import find_spec
from zipfile import ZipFile

import pytest

from totalorder.jobs.spark import daemon


@pytest.fixture
def sock() -> Iterator[socket.socket]:
    with socket.socket(socket.AF_UNIX) as made:
        yield made


def test_a_worker_that_java_dismisses_ends_quietly(monkeypatch: pytest.MonkeyPatch, sock: socket.socket) -> None:
    def dismissed(*_: object) -> int:
        own, java = socket.socketpair()
        java.close()
        output = open(own.detach(), "wb")  # noqa: SIM115 (Spark leaves it open too)
        output.write(b"the final write")
        output.flush()
        return 0

    reported = []
    monkeypatch.setattr(sys, "unraisablehook", reported.append)
    monkeypatch.setattr(daemon, "_worker", dismissed)
    assert daemon.worker(sock, True) == 1
    assert reported == []


def test_other_worker_results_and_errors_propagate(monkeypatch: pytest.MonkeyPatch, sock: socket.socket) -> None:
    def failing(*_: object) -> int:
        raise RuntimeError("lost")

    monkeypatch.setattr(daemon, "_worker", lambda given, known: 7 if (given, known) == (sock, False) else 0)
    assert daemon.worker(sock, False) == 7
    monkeypatch.setattr(daemon, "_worker", failing)
    with pytest.raises(RuntimeError, match="lost"):
        daemon.worker(sock, True)


def test_a_task_starts_without_zip_importers_and_can_still_import(monkeypatch, sock, tmp_path):
    with ZipFile(path := str(tmp_path / "modules.zip"), "w") as archive:
        archive.writestr("zipped.py", "")
    monkeypatch.syspath_prepend(path)
    monkeypatch.setattr(daemon, "_worker", lambda *_: path in sys.path_importer_cache)
    for _ in range(2):
        assert find_spec("zipped") is not None
        assert path in sys.path_importer_cache
        assert daemon.worker(sock, True) == 0


@pytest.mark.slow
def test_pandas_is_imported_before_the_collector_is_frozen():
    code = "import sys, totalorder.streaming.daemon; sys.exit('pandas' not in sys.modules)"
    assert subprocess.run([sys.executable, "-c", code]).returncode == 0
