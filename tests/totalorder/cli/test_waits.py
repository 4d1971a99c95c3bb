"""Commands that wait report the reason on stderr, reject waits that cannot end, and exit as requested."""

import sys
import threading
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from waiting import wait_until

from totalorder.cli.app import main
from totalorder.common import wait_notice

Run = Callable[..., tuple[str, str]]
WAITS = "waiting for the sequencer of domain shop on b:1 … (Ctrl-C to stop)\n"
GRANTED = "subscribed at g 7\n"


@pytest.fixture
def run(capsys: pytest.CaptureFixture[str]) -> Run:
    """Runs a command line that must succeed, and returns its stdout and stderr."""

    def call(*words: str) -> tuple[str, str]:
        with pytest.raises(SystemExit) as done:
            main(words)
        assert not done.value.code
        out, errors = capsys.readouterr()
        return out, errors

    return call


def said() -> str:
    return str(sys.stderr.getvalue())  # type: ignore[union-attr]  # it is capsys's


def subscribing(monkeypatch: pytest.MonkeyPatch, during: Callable[[], object], position_g: int = 7) -> list[bool]:
    """Installs a fake subscriber that calls `during`, is granted at g 7 and has no events.

    Returns a list that records the `drain` argument of each `unsubscribe` call.
    """
    drained: list[bool] = []

    class Made:
        stopped, finished, granted_g = False, True, 7

        def __init__(self, *_: Any, **__: Any) -> None:
            during()

        def __enter__(self) -> "Made":
            return self

        def __exit__(self, *_: object) -> None: ...

        def poll(self, _: float) -> None: ...

        def ack(self, _: object) -> None: ...

        def metrics(self) -> SimpleNamespace:
            return SimpleNamespace(g=position_g)

        def unsubscribe(self, *, drain: bool) -> None:
            drained.append(drain)

    monkeypatch.setattr("totalorder.subscriber.Subscriber", Made)
    return drained


SUBSCRIBE = ("subscribe", "--id", "s", "--domain", "shop", "-b", "b:1")


def test_subscribe_prints_a_wait_notice(monkeypatch: pytest.MonkeyPatch, run: Run) -> None:
    monkeypatch.setattr(wait_notice, "LONG_S", 0.01)
    subscribing(monkeypatch, lambda: wait_until(lambda: said() == WAITS, "the wait notice appears"))
    assert run(*SUBSCRIBE, "orders") == ("", WAITS + GRANTED)


def test_a_short_wait_is_not_talked_of(monkeypatch: pytest.MonkeyPatch, run: Run) -> None:
    subscribing(monkeypatch, lambda: None)
    before = set(threading.enumerate())
    assert run(*SUBSCRIBE, "orders") == ("", GRANTED)
    wait_until(
        lambda: set(threading.enumerate()) <= before,
        "the timer is cancelled",
        bound_s=wait_notice.LONG_S / 2,
    )


@pytest.mark.parametrize(("flags", "expected"), [((), []), (("--end",), [False])])
def test_only_end_ends_the_subscription(
    monkeypatch: pytest.MonkeyPatch, run: Run, flags: tuple[str, ...], expected: list[bool]
) -> None:
    drained = subscribing(monkeypatch, lambda: None)
    run(*SUBSCRIBE, *flags, "orders")
    assert drained == expected


@pytest.mark.parametrize(
    ("flags", "says"),
    [((), "subscribed at g 7, resuming after g 3\n"), (("--json",), '{"subscribed_at_g": 7, "after_g": 3}\n')],
)
def test_subscribe_prints_the_granted_position(
    monkeypatch: pytest.MonkeyPatch, run: Run, flags: tuple[str, ...], says: str
) -> None:
    subscribing(monkeypatch, lambda: None, position_g=3)
    assert run(*SUBSCRIBE, *flags, "orders") == ("", says)


READ = ("read", "orders", "--domain", "shop", "-b", "b:1")
PLACE = "shop/0b428b26-2b39-414d-8c3a-ea9f07d8f88a/42"


def reading(monkeypatch: pytest.MonkeyPatch, on_poll: Callable[[], object] = lambda: None) -> None:
    """Installs a fake reader that has no events. It is finished once `on_poll` returns true."""

    class Made:
        stopped, finished, position = False, False, PLACE.replace("42", "7")

        def __init__(self, *_: Any, **__: Any) -> None: ...

        def __enter__(self) -> "Made":
            return self

        def __exit__(self, *_: object) -> None: ...

        def poll(self, _: float) -> None:
            self.finished = bool(on_poll())

    monkeypatch.setattr("totalorder.subscriber.Reader", Made)


@pytest.mark.parametrize(("flags", "form"), [((), "{}\n"), (("--json",), '{{"level": "info", "said": "{}"}}\n')])
def test_read_prints_one_wait_notice_with_the_end_position(
    monkeypatch: pytest.MonkeyPatch, run: Run, flags: tuple[str, ...], form: str
) -> None:
    monkeypatch.setattr(wait_notice, "LONG_S", 0.01)
    polls_behind: list[int] = []

    def on_poll() -> bool:
        polls_behind.extend([1] if "waiting for new events" in said() else [])
        return len(polls_behind) > 5

    reading(monkeypatch, on_poll)
    _, errors = run(*READ, "--until", PLACE, *flags)
    word = form.format(f"waiting for new events until the order reaches {PLACE} … (Ctrl-C stops)")
    assert errors.count("waiting for new events") == errors.replace("\\u2026", "…").count(word) == 1


@pytest.mark.parametrize(("flags", "code"), [(("--follow",), 0), (("--until", PLACE), 1), ((), 1)])
def test_read_stops_after_the_idle_timeout(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], flags: tuple[str, ...], code: int
) -> None:
    """It stops as `subscribe` does, but fails if it had an end position to reach."""
    reading(monkeypatch)
    with pytest.raises(SystemExit) as done:
        main((*READ, "--timeout", "0.01", *flags))
    assert (done.value.code or 0) == code
    errors = capsys.readouterr().err
    assert f"read through {PLACE.replace('42', '7')}\n" in errors
    where = PLACE if flags else "the end"
    assert (f"No event arrived for 0.01 s, and {where} is not reached. Continue later" in errors) == bool(code)


def test_read_takes_no_empty_end_for_now(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> None:
    reading(monkeypatch)
    with pytest.raises(SystemExit) as done:
        main((*READ, "--timeout", "0.01", "--until", ""))
    assert done.value.code == 2
    assert "--until" in capsys.readouterr().err


@pytest.mark.parametrize("until", ["now", PLACE, "2026-01-01"])
def test_read_does_not_follow_to_an_end(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], until: str
) -> None:
    reading(monkeypatch)
    with pytest.raises(SystemExit) as done:
        main((*READ, "--timeout", "0.01", "--follow", "--until", until))
    assert done.value.code == 2
    assert capsys.readouterr().err == ("totalorder: --follow and --until exclude each other. Use one of them\n")


@pytest.mark.parametrize(("flags", "expected"), [((), "starting Kafka…\n"), (("--json",), "")])
def test_broker_prints_a_start_notice(
    monkeypatch: pytest.MonkeyPatch, run: Run, tmp_path: Path, flags: tuple[str, ...], expected: str
) -> None:
    class AtOnce(threading.Timer):
        def start(self) -> None:
            self.function(*self.args, **self.kwargs)

    monkeypatch.setattr(wait_notice, "Timer", AtOnce)

    class Broker:
        bootstrap_servers, data_dir, log_path, closed = "b:1", tmp_path, tmp_path, False

        def __init__(self, **_: Any) -> None: ...

        def start(self) -> None:
            assert said() == expected

        def wait(self) -> None:
            raise KeyboardInterrupt

        def close(self) -> None:
            Broker.closed = True

    monkeypatch.setattr("totalorder.local.broker.LocalBroker", Broker)
    monkeypatch.setattr("signal.signal", lambda *_: None)
    out, errors = run("broker", "--port", "0", *flags)
    assert "b:1" in out
    assert errors == expected
    assert Broker.closed
