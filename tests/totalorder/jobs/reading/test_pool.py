"""Tests the choice between the native reader and the Python reader."""

from collections.abc import Iterator

import confluent_kafka
import pytest
from structlog.testing import capture_logs

from totalorder.errors import EnvironmentProblem
from totalorder.jobs.reading import pool
from totalorder.jobs.reading.fallback import PythonRangeReader
from totalorder.jobs.reading.native import NativeRangeReader
from totalorder.kafka.factory import transport_of
from totalorder.kafka.librdkafka import ffi

SETTINGS = pool.client_settings("127.0.0.1:1", {})


@pytest.fixture(autouse=True)
def _asked_anew() -> Iterator[None]:
    pool.is_fast.cache_clear()
    yield
    pool.is_fast.cache_clear()


def test_the_installed_library_can_be_called() -> None:
    with capture_logs() as logs:
        made = pool.make(SETTINGS)
    assert isinstance(made, NativeRangeReader)
    assert logs == []
    made.close()


def test_another_library_is_read_the_plain_way(monkeypatch: pytest.MonkeyPatch) -> None:
    """The library is not the one that confluent-kafka loaded. The fallback is logged once."""
    ffi.library.cache_clear()
    monkeypatch.setattr(confluent_kafka, "libversion", lambda: ("2.0.0", 0x020000FF))
    try:
        with capture_logs() as logs:
            made = [pool.make(SETTINGS) for _ in range(2)]
        assert [type(each) for each in made] == [PythonRangeReader, PythonRangeReader]
        assert [(line["log_level"], line["event"]) for line in logs] == [
            ("warning", "using the slower Python reader for events")
        ]
        for each in made:
            each.close()
    finally:
        ffi.library.cache_clear()


def test_a_librdkafka_that_can_skip_a_record_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(confluent_kafka, "libversion", lambda: ("2.13.0", 0x020D00FF))
    for use in (lambda: pool.client_settings("127.0.0.1:1", {}), lambda: transport_of("confluent")):
        with pytest.raises(EnvironmentProblem, match=r"too old: it uses librdkafka 2\.13\.0.*needs 2\.13\.2"):
            use()
    monkeypatch.setattr(confluent_kafka, "libversion", lambda: ("2.13.2", 0x020D02FF))
    assert transport_of("confluent")


def test_a_library_of_other_versions_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    present = ffi.library().version()
    for name, value in (("MIN_VERSION", present + 1), ("ABOVE_VERSION", present)):
        ffi.library.cache_clear()
        with monkeypatch.context() as patched:
            patched.setattr(ffi, name, value)
            with pytest.raises(EnvironmentProblem, match="Unsupported librdkafka version"):
                ffi.library()
    ffi.library.cache_clear()
