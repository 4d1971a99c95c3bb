"""Each API reports a failed internal assertion as a Defect, and passes other code's assertions through."""

import asyncio
import sqlite3
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path
from typing import Any, NoReturn

import pytest
from harness.handler_apis import BOUND_S, HandlerApi, rest, sim_with
from sim.small_domain import Simulation, take

from totalorder.cli import app
from totalorder.cli.app import main
from totalorder.common.defects import defect_in
from totalorder.errors import Defect, Error, HandlerFailed, PayloadError
from totalorder.kafka.transport import Partition
from totalorder.sequencer.wire import invariants
from totalorder.subscriber import Event, Reader, Retry, SqlitePositions, Subscriber
from totalorder.subscriber.api import domain_source
from totalorder.subscriber.reading.stamps import Batches
from totalorder.subscriber.reading.topic_filter import TopicFilter
from totalorder.subscriber.session.session import Session

Take = Callable[[Subscriber[Any]], object]
TAKES: dict[str, Take] = {
    "poll": lambda subscriber: subscriber.poll(20),
    "poll_batch": lambda subscriber: subscriber.poll_batch(5, 20),
    "iterator": next,
}
MESSAGE_PARTS = (
    "an invariant of totalorder does not hold: d.stamps[",
    "] delivered more rows than it released (totalorder.subscriber.delivery.stamps, line ",
    "This is a bug in totalorder, not in your application. No more events are delivered and no position is ",
    "Create a new Subscriber: it resumes from the saved position. Report this message, the traceback of its cause",
)


@pytest.fixture(autouse=True)
def only_default_invariants() -> Iterator[None]:
    with invariants.checking(0):
        yield


def broken(sim: Simulation, subscriber: Subscriber[Any]) -> None:
    """Corrupt the state so that the next delivery has more rows than are counted as released."""
    for part in subscriber._session.machine._stamps.parts.values():
        part.waiting -= 100
    for topic in "ab":
        sim.publish(topic)


def call_of_ours(error: AssertionError) -> NoReturn:
    """Raise an AssertionError as if from a module of the package."""
    ours: dict[str, Any] = {"__name__": "totalorder.told", "error": error}
    exec("def fail():\n    raise error", ours)
    ours["fail"]()
    raise NotImplementedError


def assert_reported(error: BaseException, *parts: str) -> None:
    assert isinstance(error, Defect)
    assert all(words in str(error) for words in parts), str(error)
    assert isinstance(error.__cause__, AssertionError)


@pytest.mark.parametrize("name", TAKES)
def test_subscriber_repeats_the_defect_and_neither_delivers_nor_writes(name: str) -> None:
    """The next process resumes from the saved position."""
    sim = sim_with(3)
    transport = sim.transport()
    subscriber = sim.subscriber("abc", transport=transport, save_interval_s=1_000)
    done = take(subscriber, 2)
    subscriber.save()
    take(subscriber, 1)
    broken(sim, subscriber)
    with pytest.raises(Defect) as failed:
        TAKES[name](subscriber)
    assert_reported(failed.value, *MESSAGE_PARTS)
    calls: list[Take] = [*TAKES.values(), Subscriber.save, lambda subscriber: subscriber.subscribe(["a"])]
    for call in calls:
        with pytest.raises(Defect) as again:
            call(subscriber)
        assert again.value is failed.value
    assert repr(subscriber).endswith(", ended by Defect>")
    transport.sent.clear()
    subscriber.close()
    assert transport.closed
    assert not transport.sent
    left = rest(sim)
    assert [event.value for event in (*done, *left)] == [b"a1", b"b2", b"c3", b"a4", b"b5"]


def test_async_subscriber_raises_the_same_defect() -> None:
    sim = sim_with(0)

    async def take_all() -> None:
        async with sim.async_subscriber("abc") as subscriber:
            broken(sim, subscriber._started)
            await subscriber.poll(20)

    with pytest.raises(Defect) as failed:
        asyncio.run(asyncio.wait_for(take_all(), BOUND_S))
    assert_reported(failed.value, *MESSAGE_PARTS)


@pytest.mark.parametrize("name", ["run", "async run"])
def test_run_ends_with_the_defect_and_the_next_process_continues(name: str) -> None:
    sim, seen, api = sim_with(1), list[bytes | None](), HandlerApi(name)

    def handle(subscriber: Any, event: Event) -> None:
        seen.append(event.value)
        assert len(seen) == 1
        broken(sim, getattr(subscriber, "_started", subscriber))

    with pytest.raises(Defect) as failed:
        api.run(sim, handle, retry=Retry(times=None))
    assert_reported(failed.value, *MESSAGE_PARTS)
    assert api.left is failed.value
    assert [*seen, *(event.value for event in rest(sim))] == [b"a1", b"a2", b"b3"]


def test_defect_during_start_up_is_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    """An assertion without a message is reported by its source text."""
    start = Session.start

    def forgets(session: Session, choice: TopicFilter) -> None:
        session._takeover = None
        start(session, choice)

    monkeypatch.setattr(Session, "start", forgets)
    sim = Simulation()
    transport = sim.transport()
    with pytest.raises(Defect) as failed:
        sim.subscriber("a", transport=transport)
    assert_reported(
        failed.value, "does not hold: assert takeover is not None (totalorder.subscriber.session.session, line"
    )
    assert transport.closed


def test_defect_in_a_store_acknowledgement_stops_the_subscriber(tmp_path: Path) -> None:
    sim = Simulation()
    subscriber = sim.subscriber("a", positions=SqlitePositions(tmp_path / "shop.db"))
    sim.publish("a")
    event = subscriber.poll(20)
    assert event is not None
    assert subscriber._session.stored is not None
    subscriber._session.stored.done = None
    with closing(sqlite3.connect(tmp_path / "shop.db")) as connection, pytest.raises(Defect) as failed:
        subscriber.ack(event, within=connection)
    with pytest.raises(Defect) as again:
        subscriber.poll(0)
    assert again.value is failed.value
    subscriber.close()


def reader_of(sim: Simulation) -> Reader[Any]:
    return Reader(["a"], domain="d", transport=sim.transport(), clock=lambda: sim.now, wall_clock=lambda: sim.now)


def sim_to_read() -> Simulation:
    sim = Simulation()
    sim.tick(0)
    sim.publish("a")
    sim.tick(1)
    return sim


def lose_count(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make a Reader count one row fewer than it holds."""
    pop = Batches._pop

    def miscount(stamps: Batches, part: Any) -> None:
        part.rows = 0
        pop(stamps, part)

    monkeypatch.setattr(Batches, "_pop", miscount)


READ = (
    "an invariant of totalorder does not hold: stamps partition ",
    " released more rows than it held (totalorder.subscriber.reading.stamps, line ",
    "Create a new Reader: start it from the last position that you stored",
)


@pytest.mark.parametrize("take_from", [lambda reader: reader.poll(60), lambda reader: reader.poll_batch(5, 60), next])
def test_reader_reports_a_defect(take_from: Callable[[Reader[Any]], object], monkeypatch: pytest.MonkeyPatch) -> None:
    sim = sim_to_read()
    with reader_of(sim) as reader:
        take_from(reader)
        lose_count(monkeypatch)
        sim.publish("a")
        for _ in range(2):
            with pytest.raises(Defect) as failed:
                take_from(reader)
            assert_reported(failed.value, *READ)


def test_reader_reports_a_defect_during_start_up(monkeypatch: pytest.MonkeyPatch) -> None:
    lose_count(monkeypatch)
    sim = sim_to_read()
    sim.kafka.trim(Partition("a", 1), 1)  # "earliest" decodes stamps only as far as events are deleted
    with pytest.raises(Defect) as failed:
        reader_of(sim)
    assert_reported(failed.value, *READ)


def test_command_prints_a_defect_with_its_traceback(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    lose_count(monkeypatch)
    sim = sim_to_read()
    monkeypatch.setattr("totalorder.subscriber.clients.transport_of", lambda _: lambda *_, **__: sim.transport())
    monkeypatch.setattr(domain_source.DomainTopicList, "look_up", lambda *_: None)  # It opens its own connections.
    with pytest.raises(SystemExit) as end:
        main(["read", "a", "--domain", "d", "--until", "now"])
    stderr = capsys.readouterr().err
    assert end.value.code == 1
    assert "Traceback (most recent call last)" in stderr
    assert 'in _pop\n    assert part.rows >= 0, f"stamps partition' in stderr
    last = stderr.splitlines()[-1]
    assert last.startswith("totalorder: an invariant of totalorder does not hold")
    assert all(words in last for words in READ)


def test_command_without_a_subscriber_prints_a_defect(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(app, "build_app", lambda: call_of_ours(AssertionError("no such command")))
    with pytest.raises(SystemExit) as end:
        main(["topics"])
    stderr = capsys.readouterr().err
    assert end.value.code == 1
    assert "Traceback (most recent call last)" in stderr
    assert "totalorder: an invariant of totalorder does not hold: no such command (totalorder.told, line 2" in stderr


# --- assertions in other code -----------------------------------------------------------------------------------------


def test_assertions_of_libraries_and_applications_propagate_unchanged() -> None:
    """The transport stands in for any foreign code, such as the application's store or a Kafka client."""
    sim = Simulation()
    transport = sim.transport()
    subscriber = sim.subscriber("a", transport=transport)
    theirs = AssertionError("of theirs")

    def fail(_: float) -> None:
        raise theirs

    transport.on_poll = fail
    with pytest.raises(AssertionError) as failed:
        subscriber.poll(20)
    assert failed.value is theirs
    assert theirs.__cause__ is None
    with pytest.raises(Error, match="A call was interrupted by AssertionError"):
        subscriber.poll(20)


def test_command_prints_a_librarys_assertion_unchanged(monkeypatch: pytest.MonkeyPatch) -> None:
    def fail() -> None:
        raise AssertionError("of theirs")

    monkeypatch.setattr(app, "build_app", fail)
    with pytest.raises(AssertionError, match="of theirs"):
        main(["topics"])


def test_callback_assertion_propagates_unchanged() -> None:
    sim = Simulation()

    def fail(_: object) -> None:
        raise AssertionError("of theirs")

    subscriber = sim.subscriber("a", on_granted=fail)
    with pytest.raises(AssertionError, match="of theirs"):
        subscriber.poll(20)
    sim.publish("a")
    take(subscriber, 1)


@pytest.mark.parametrize("name", ["run", "async run"])
def test_a_handlers_assertion_is_the_handlers_failure(name: str) -> None:
    sim, api = sim_with(2), HandlerApi(name)

    def handle(*_: Any) -> None:
        raise AssertionError("of theirs")

    with pytest.raises(HandlerFailed, match="AssertionError: of theirs"):
        api.run(sim, handle)
    assert isinstance(api.left, HandlerFailed)


def test_deserializer_assertion_is_a_payload_error() -> None:
    def read(_: Event) -> None:
        raise AssertionError("of theirs")

    sim = Simulation()
    subscriber = sim.subscriber("a", deserializer=read)
    sim.publish("a")
    (event,) = take(subscriber, 1)
    with pytest.raises(PayloadError, match="of theirs"):
        event.payload  # type: ignore[attr-defined]  # noqa: B018


def test_other_errors_are_not_defects() -> None:
    for error in (ValueError("no"), AssertionError("never raised"), Error("ours")):
        assert defect_in(error, stopped="") is None
