"""Input files, times and paths on the command line, and query results on a terminal."""

import io
import json
from contextlib import nullcontext
from datetime import UTC, datetime
from types import SimpleNamespace

import pytest

from totalorder.cli.app import build_app
from totalorder.cli.jobs import sql
from totalorder.cli.options import kafka_settings, place_of
from totalorder.cli.publish import _publish
from totalorder.cli.read import _token_of
from totalorder.errors import Error, SettingsError

APP = build_app()


class Pipe(io.RawIOBase):
    """Returns at most `step` bytes for each read."""

    def __init__(self, content, step):
        self.content, self.step = io.BytesIO(content), step

    def readable(self):
        return True

    def readinto(self, buffer):
        return self.content.readinto(memoryview(buffer)[: self.step])


@pytest.fixture
def publish(monkeypatch):
    """Runs `publish` with a producer that records the values."""
    sent = []

    def send(_topic, value, **_):
        sent.append(value)
        return SimpleNamespace(is_done=True, get=lambda timeout: None)

    producer = SimpleNamespace(send=send, close=lambda timeout: None)
    monkeypatch.setattr("totalorder.cli.publish._require_topic", lambda *_: None)
    monkeypatch.setattr("totalorder.kafka.kafka_python.clients.producer", lambda *_: producer)

    def run(content, *words, step=1 << 20):
        run.pipe = Pipe(content, step)
        monkeypatch.setattr("sys.stdin", SimpleNamespace(buffer=io.BufferedReader(run.pipe)))
        APP(["publish", "orders", *words], standalone_mode=False)
        return sent

    run.sent = sent
    return run


@pytest.mark.parametrize("step", [1, 1000])
@pytest.mark.parametrize("encoding", ["utf-8", "utf-16-le", "utf-16-be", "utf-32-le", "utf-32-be"])
def test_publish_converts_text_with_a_byte_order_mark(publish, encoding, step):
    two_files = "\ufeffä\u010a\r\n\r\n\ufeff😀"
    assert publish(two_files.encode(encoding), step=step) == ["ä\u010a".encode(), "😀".encode()]


def test_publish_keeps_other_bytes(publish):
    assert publish(b"\xff\x01\n\x00\xe4\n") == [b"\xff\x01", b"\x00\xe4"]


@pytest.mark.parametrize("step", [1, 1000])
@pytest.mark.parametrize("encoding", ["utf-8", "utf-16"])
def test_publish_splits_a_file_whose_lines_end_with_cr(publish, encoding, step):
    assert publish("a\r\rb\rc".encode(encoding), step=step) == [b"a", b"b", b"c"]


def test_publish_splits_a_file_with_cr_that_is_longer_than_a_line_may_be(publish, monkeypatch):
    monkeypatch.setattr("totalorder.cli.publish._MAX_LINE_BYTES", 10)
    assert publish(b"event\r" * 10, step=4) == [b"event"] * 10


@pytest.mark.parametrize("step", [1, 1000])
def test_publish_keeps_a_cr_inside_lines_that_end_with_lf(publish, step):
    assert publish(b"a\rb\nc\rd", step=step) == [b"a\rb", b"c\rd"]


def test_publish_raw_changes_nothing(publish):
    assert publish(b"\xff\xfea\r\n\xef\xbb\xbfb", "--raw") == [b"\xff\xfea\r", b"\xef\xbb\xbfb"]


@pytest.mark.parametrize(
    ("content", "words", "says", "sent"),
    [
        ("ab\ncd\n".encode("utf-16-le"), [], "UTF-16 without a byte order mark", []),
        ("ab\ncd\n".encode("utf-16-be"), [], "UTF-16 without a byte order mark", []),
        ("\ufeffa\nb".encode("utf-16-le")[:-1], [], "Invalid UTF-16.* line 2", [b"a"]),
        ("\ufeffa\n\ud800b\n".encode("utf-16-le", "surrogatepass"), [], "Invalid UTF-16.* line 2", [b"a"]),
        (b"a", ["--key-separator", ""], "--key-separator is empty", []),
    ],
)
def test_publish_names_the_cause(publish, content, words, says, sent):
    with pytest.raises(Error, match=says):
        publish(content, *words)
    assert publish.sent == sent


def test_publish_stops_reading_a_line_at_the_limit(publish):
    with pytest.raises(Error, match="line 2 has more than 16,777,216 bytes"):
        publish(b"a\n" + b"x" * 20_000_000)
    assert publish.sent == [b"a"]
    assert publish.pipe.content.tell() < 18_000_000


def test_a_larger_request_size_raises_the_limit(publish):
    assert list(map(len, publish(b"x" * 17_000_000, "--kafka", "max.request.size=18000000"))) == [17_000_000]


@pytest.mark.parametrize(
    ("given", "ms"), [("1798121721827", 827), ("1798121721", 0), ("1798121721.827", 827), (" 2026-12-24t14:15:21z", 0)]
)
def test_start_times_are_parsed(given, ms):
    assert place_of("--start", given, "now") == datetime(2026, 12, 24, 14, 15, 21, ms * 1000, UTC)


def test_a_compact_date_is_a_date():
    assert place_of("--start", "20261130", "now") == datetime(2026, 11, 30).astimezone()


@pytest.mark.parametrize("given", ["17981217218", "1798121721827000", "2026113018", "01/02/2026"])
def test_an_ambiguous_time_is_refused(given):
    with pytest.raises(SettingsError, match="Ambiguous time: --until"):
        place_of("--until", given, "now")


def test_paths_in_the_home_directory(publish, tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", str(tmp_path))
    (tmp_path / "file").write_bytes("abc\r\n".encode("utf-16"))
    assert publish(b"", "~/file") == [b"abc"]
    assert _token_of(type(tmp_path)("~/file"))() == "abc"
    assert kafka_settings(["ssl.ca.location=~/ca"]) == {"ssl.ca.location": f"{tmp_path}/ca"}


@pytest.mark.parametrize(("as_json", "padding"), [(False, ""), (False, " x" * 200), (True, "")])
def test_sql_escapes_control_characters(monkeypatch, capsys, as_json, padding):
    column, value = "c\x1b[1m", f"ä\x1b[2J\x9b\x7f\u202e{padding}"
    monkeypatch.setattr(sql, "_answered", lambda *_, **__: nullcontext(((column,), iter([(value,)]))))
    APP(["sql", "SELECT 1", "--tables", "tables", *(["--json"] if as_json else [])], standalone_mode=False)
    out = capsys.readouterr().out
    assert not set(out) & set("\x1b\x9b\x7f\u202e")
    assert json.loads(out) == {column: value} if as_json else r"ä\x1b[2J\x9b\x7f\u202e" in out


@pytest.mark.parametrize("command", [["read"], ["subscribe", "--id", "s"]])
@pytest.mark.parametrize("option", [["--domain", "shop"], ["--bootstrap-servers", "127.0.0.1:1"]])
def test_an_option_that_a_federation_overrides_gets_a_warning(command, option, tmp_path, monkeypatch, capsys):
    monkeypatch.setattr("signal.signal", lambda *_: None)
    with pytest.raises(SettingsError, match="Cannot read the settings file"):
        APP([*command, "eu/orders", "--federation", str(tmp_path / "missing"), *option], standalone_mode=False)
    assert f"{option[0]} {option[1]} has no effect with --federation" in capsys.readouterr().err


def test_publish_limits_the_bytes_that_kafka_has_not_confirmed():
    waiting, most = [], []

    def send(_topic, value, **_):
        waiting.append(len(value))
        most.append(sum(waiting))
        return SimpleNamespace(is_done=False, get=lambda timeout: waiting.pop())

    assert _publish(SimpleNamespace(send=send), "orders", [(None, bytes(1 << 20))] * 100, []) == 100
    assert 8 << 20 < max(most) < 40 << 20
