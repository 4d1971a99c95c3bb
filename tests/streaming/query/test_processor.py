"""Tests the stateful processor without Spark: input frames, state, output records and errors."""

import json
from collections.abc import Mapping, Sequence
from typing import Any
from unittest import mock

import numpy as np
import pandas as pd
import pytest
from builders.chunks import chunk_of, frame_of
from builders.hostile_input import unzstd
from hypothesis import given, settings, strategies as st

from totalorder.config import make_settings
from totalorder.errors import Defect, Error
from totalorder.jobs.spark.worker_errors import WorkerFailure, error_from
from totalorder.jobs.topics.output_tail import OutputTail, Tail
from totalorder.sequencer.batch import Batch, Row
from totalorder.sequencer.engine import EngineConfig, initial_state, step
from totalorder.sequencer.state import State, decode_cold, decode_hot, encode_cold, encode_hot
from totalorder.sequencer.topic_managers import TopicManagers
from totalorder.sequencer.wire.control import Answer, Claim, Subscribe, decode_answer, encode_claim, encode_request
from totalorder.sequencer.wire.stamps_codec import StampsAssembler
from totalorder.streaming.checkpoint.replay import EarlierOutput
from totalorder.streaming.query import operators
from totalorder.streaming.query.operators import StepProcessor
from totalorder.streaming.query.output import Record
from totalorder.streaming.query.processor import OperatorPlan, remembered
from totalorder.streaming.source.batches import CHUNK, TIME_MS
from totalorder.streaming.source.rows import InitialState, encode_seed
from totalorder.streaming.source.settings import SourceSettings

DOMAIN = "d"
CONTROL = "d.control"
SETTINGS = make_settings(topics=("a",), checkpoint_dir="x", domain=DOMAIN, topic_by="key")
SOURCE = SourceSettings.of(SETTINGS, "folder")


class Value:
    """A fake ValueState that stores values by grouping key and records the reads."""

    def __init__(self) -> None:
        self.kept: dict[str, bytearray] = {}
        self.read: list[str] = []
        self.part = "hot"

    def set_implicit_key(self, key: tuple[int]) -> None:
        self.part = "hot" if key[0] >= 0 else "cold"

    def get(self) -> tuple[bytearray] | None:
        self.read.append(self.part)
        return (self.kept[self.part],) if self.part in self.kept else None

    def update(self, value: tuple[bytes]) -> None:
        self.kept[self.part] = bytearray(value[0])


class Handle:
    """A fake handle that provides the state variable to a worker with an empty cache."""

    def __init__(self) -> None:
        self.parts = self._statefulProcessorApiClient = Value()
        remembered.clear()

    def getValueState(self, name: str, schema: object) -> Value:  # noqa: N802
        return self.parts


def config(**more: Any) -> EngineConfig:
    return EngineConfig(**{"domain": DOMAIN, "identity": "test", "stamps_partitions": 2, "topic_by": "key", **more})


def processor(
    handle: Handle,
    *,
    tails: Mapping[int, Tail] | None = None,
    fail: bool = False,
    recovered: bool = False,
    claim: int | None = None,
    **more: Any,
) -> StepProcessor:
    engine = config(**more)
    plan = OperatorPlan(
        config=engine,
        starts={},
        source=SOURCE,
        earlier=EarlierOutput(at_start=OutputTail(tails=tails or {}), settings=SETTINGS),
        fail_unroutable=fail,
        is_recovered=recovered,
        claim=claim,
    )
    made = StepProcessor(plan)
    made.init(handle)  # type: ignore[arg-type]
    return made


def frame(rows: Sequence[Row], time_ms: int = 1000) -> pd.DataFrame:
    """Encodes rows as the source would."""
    return frame_of([chunk_of(rows)], time_ms)


def run(made: StepProcessor, frames: list[pd.DataFrame]) -> pd.DataFrame:
    """Returns the records that the trigger writes, each with its statistics."""
    with mock.patch.object(operators, "write_records") as write:
        (row,) = made.handleInputRows((np.int32(0),), iter(frames), None)
    records = [record for call in write.call_args_list for record in call.args[1]]
    return pd.DataFrame(records, columns=Record._fields).assign(figures=row["figures"].item())


def contents(output: pd.DataFrame) -> tuple[list[Answer], list[tuple[int, int, str]]]:
    """Returns the responses in an output, and the (partition, batch, digest) of its stamped batches."""
    answers: list[Answer] = []
    batches: list[tuple[int, int, str]] = []
    assemblers = {partition: StampsAssembler(domain=DOMAIN, partition=partition) for partition in range(8)}
    records: list[dict[Any, Any]] = output.to_dict("records")
    for record in records:
        if record["topic"] == "d.grants":
            answers.append(decode_answer(record["value"]))
        else:
            assert record["topic"] == "d.stamps"
            headers = dict(record["headers"])
            done = assemblers[record["partition"]].add(record["value"], headers)
            if done is not None:
                batches.append((done.partition, done.batch, done.digest))
    return answers, batches


def request(id_: str, topics: Sequence[str], generation: int = 1) -> bytes:
    return encode_request(
        Subscribe(id=id_, generation=generation, nonce="n", topics=tuple(topics), lease_s=0, stamps_ends={0: 0, 1: 0})
    )


def events(count: int, first: int = 0) -> list[Row]:
    return [
        Row("all", at % 3, at // 3, 900 + at % 7, f"t{at % 4}", crc=(at * 7919) % 2**32)
        for at in range(first, first + count)
    ]


def test_the_first_batch_then_the_next() -> None:
    handle = Handle()
    made = processor(handle)
    rows = [*events(30), Row(CONTROL, 0, 0, 905, control=request("s", ["t0", "t1"]))]
    first = run(made, [frame(rows)])
    answers, batches = contents(first)
    assert len(answers) == 1
    assert [batch[:2] for batch in batches] == [(0, 1), (1, 1)]
    told = figures(first)
    assert [told[name] for name in ("batch", "events", "controls", "g_first", "g_last")] == [1, 30, 1, 1, 31]
    second = run(made, [frame(events(30, first=30), 2000)])
    assert figures(second)["g_first"] == 32
    assert [batch[1] for batch in contents(second)[1]] == [2, 2]


@settings(max_examples=60, deadline=None)
@given(data=st.data())
def test_frames_cut_and_permuted_give_identical_content(data: st.DataObject) -> None:
    rows = [*events(40), Row(CONTROL, 0, 0, 903, control=request("s", ["t0", "t3"])), Row("all", 1, 50, 950, "")]
    expected = contents(run(processor(Handle()), [frame(rows)]))
    shuffled = data.draw(st.permutations(rows))
    cuts = sorted(data.draw(st.sets(st.integers(1, len(rows) - 1), max_size=6)))
    pieces = [frame(shuffled[a:b]) for a, b in zip([0, *cuts], [*cuts, len(rows)], strict=True)]
    assert contents(run(processor(Handle()), pieces)) == expected


def test_output_over_several_batches_matches_the_engine() -> None:
    state, made = initial_state(config()), processor(Handle())
    for number, topics in enumerate([(), ("t0", "t3"), (), ("t0", "t1")]):
        rows = events(25, first=25 * number)
        if topics:
            rows.append(Row(CONTROL, 0, number, 903, control=request("s", topics, generation=number)))
        state, effects = step(state, Batch.of(1000, rows), {})
        answers, batches = contents(run(made, [frame(rows)]))
        assert answers == list(effects.answers)
        assert batches == [(stamped.partition, number + 1, stamped.digest) for stamped in effects.stamps]


def test_a_control_record_without_a_value_is_answered() -> None:
    answers, _ = contents(run(processor(Handle()), [frame([Row(CONTROL, 0, 0, 3, control=b"")])]))
    assert len(answers) == 1


def test_a_batch_of_claims_alone_writes_nothing_and_is_no_batch() -> None:
    claim = Row(CONTROL, 0, 0, 3, control=encode_claim(Claim(incarnation=1, owner="me")))
    handle = Handle()
    made = processor(handle)
    assert run(made, [frame([claim])]).empty
    assert handle.parts.kept == {}
    expected = contents(run(processor(Handle()), [frame(events(5))]))
    assert contents(run(made, [frame([claim, *events(5)])])) == expected
    kept = dict(handle.parts.kept)
    assert run(made, [frame([claim, claim._replace(offset=1)])]).empty
    assert handle.parts.kept == kept


def seed_frame(states: Sequence[State], time_ms: int = 1000) -> pd.DataFrame:
    """Returns the rows with initial states, of which the first batch of a recovered checkpoint carries one."""
    rows = [encode_seed(InitialState(hot=encode_hot(state.hot), cold=encode_cold(state.cold))) for state in states]
    return pd.DataFrame({CHUNK: rows, TIME_MS: [time_ms] * len(rows)})


def test_a_recovered_checkpoint_goes_on_with_the_state_that_its_first_batch_brings() -> None:
    state, _ = step(initial_state(config()), Batch.of(1000, events(30)), {})
    _, effects = step(state, Batch.of(2000, events(20, first=30)), {})
    expected = [(stamped.partition, 2, stamped.digest) for stamped in effects.stamps]
    following = frame(events(20, first=30), 2000)

    made = processor(Handle(), recovered=True)
    assert run(made, [seed_frame([state])]).empty
    assert contents(run(made, [following]))[1] == expected
    with pytest.raises(WorkerFailure, match="exactly one initial state and no existing state"):
        run(made, [seed_frame([state])])
    with pytest.raises(WorkerFailure, match="and it received 2"):
        run(processor(Handle(), recovered=True), [seed_frame([state, state])])
    assert contents(run(processor(Handle(), recovered=True), [following, seed_frame([state], 2000)]))[1] == expected


def test_a_recovered_checkpoint_refuses_missing_or_foreign_state() -> None:
    with pytest.raises(WorkerFailure, match="state is missing"):
        run(processor(Handle(), recovered=True), [frame(events(3))])
    other = initial_state(config(identity="another"))
    with pytest.raises(WorkerFailure, match="identity"):
        run(processor(Handle(), recovered=True), [seed_frame([other])])


def test_a_job_whose_domain_was_taken_over_stops_before_it_stamps() -> None:
    claim = Row(CONTROL, 0, 7, 3, control=encode_claim(Claim(incarnation=2, owner="recovered")))
    handle = Handle()
    with pytest.raises(WorkerFailure, match="taken over"):
        run(processor(handle, claim=6), [frame([*events(3), claim])])
    assert handle.parts.kept == {}


def figures(output: pd.DataFrame) -> dict[str, Any]:
    """Reads the batch statistics as the query does, by taking the maximum of the column."""
    (found,) = json.loads(output["figures"].max())
    return found


def test_the_statistics_of_a_batch() -> None:
    rows = [*events(9), Row(CONTROL, 0, 0, 903, control=request("s", ["t0"])), Row("all", 0, 9, 950, "")]
    assert figures(run(processor(Handle()), [frame(rows)])) == {
        "by_stamps": "s",
        "topics": 4,
        "batch": 1,
        "g_first": 1,
        "g_last": 10,
        "events": 9,
        "controls": 1,
        "unroutable": 1,
        "unroutable_at": "all[0]@9",
        "late": 0,
        "unsigned": 0,
        "grants": 1,
        "rejections": 0,
        "retired": [],
        "is_batch": True,
        "asked_at": None,
        "skipped": [],
    }


def test_many_unroutable_events_are_counted_and_some_are_named() -> None:
    output = run(processor(Handle()), [frame([Row("all", 0, at, 1, "") for at in range(50)])])
    found = figures(output)
    assert found["unroutable"] == 50
    assert found["unroutable_at"].endswith("and 30 more")


def test_an_unroutable_event_can_be_an_error() -> None:
    handle = Handle()
    with pytest.raises(WorkerFailure) as caught:
        run(processor(handle, fail=True), [frame([*events(3), Row("all", 0, 7, 1, "")])])
    error = error_from(str(caught.value))
    assert type(error) is Error
    assert "all[0]@7" in str(error)
    assert handle.parts.kept == {}


def test_lost_state_is_never_taken_for_a_beginning() -> None:
    with pytest.raises(WorkerFailure, match=r"StateError.*is at batch 0, but the stamps topic has batch 9"):
        run(processor(Handle(), tails={1: Tail(batch=9, time_ms=1, digest="d")}), [frame(events(3))])


def tails_of(output: pd.DataFrame, time_ms: int = 1000) -> dict[int, Tail]:
    """Returns the tails of the stamps partitions after this output."""
    return {part: Tail(batch=batch, time_ms=time_ms, digest=digest) for part, batch, digest in contents(output)[1]}


class Stopped:
    """A domain with two batches. The second was written, but may not have been committed."""

    def __init__(self) -> None:
        self.handle = Handle()
        self.first = tails_of(run(processor(self.handle), [frame(events(3))]))
        self.before = dict(self.handle.parts.kept)
        output = run(processor(self.handle), [frame(events(3, first=3))])
        self.second, self.records = tails_of(output), contents(output)

    def again(self, tails: Mapping[int, Tail], rows: Sequence[Row], time_ms: int = 1000) -> pd.DataFrame:
        self.handle.parts.kept = dict(self.before)
        return run(processor(self.handle, tails=tails), [frame(rows, time_ms)])


@pytest.mark.parametrize("reached", [(), (0,), (1,), (0, 1)])
def test_a_batch_that_was_written_and_not_committed_runs_again(reached: tuple[int, ...]) -> None:
    """This must work no matter which partitions the first attempt wrote to."""
    stopped = Stopped()
    tails = {part: (stopped.second if part in reached else stopped.first)[part] for part in (0, 1)}
    assert contents(stopped.again(tails, events(3, first=3))) == stopped.records


def test_lone_claim_after_a_restart_is_not_treated_as_a_replayed_batch() -> None:
    """A sequencer that loses the race for the domain writes such a claim. It must not stop the winner's job."""
    handle = Handle()
    _, batches = contents(run(processor(handle), [frame(events(3), 1000)]))
    tails = {part: Tail(batch=batch, time_ms=1000, digest=digest) for part, batch, digest in batches}
    remembered.clear()
    claim = Row(CONTROL, 0, 1, 905, control=encode_claim(Claim(incarnation=1, owner="late")))
    assert run(processor(handle, tails=tails), [frame([claim], 2000)]).empty


def told(output: pd.DataFrame) -> tuple[list[State], pd.DataFrame]:
    """Splits an output into the complete snapshot states and the remaining records."""
    states = []
    for row in output[output.topic == "d.state"].to_dict("records"):
        headers = {key: value.decode() for key, value in row["headers"]}
        assert (row["partition"], row["key"], headers["kind"], headers["parts"]) == (0, None, "part", "1")
        raw = unzstd(row["value"])
        middle = 8 + int.from_bytes(raw[:8], "little")
        states.append(State(hot=decode_hot(raw[8:middle]), cold=decode_cold(raw[middle:])))
    return states, output[output.topic != "d.state"]


def test_jobs_own_claim_writes_a_snapshot_after_its_batch() -> None:
    handle, twin = Handle(), Handle()
    claims = [
        Row(CONTROL, 0, at, 905, control=encode_claim(Claim(incarnation=1, owner=owner)))
        for at, owner in enumerate(["test", "other", "test"], 4)
    ]
    run(processor(handle, claim=3), [frame(events(3))])
    run(processor(twin), [frame(events(3))])
    expected = contents(run(processor(twin), [frame(events(3, first=3))]))
    output = run(processor(handle, claim=3), [frame([*claims, *events(3, first=3)])])
    (state,), rest = told(output)
    assert contents(rest) == expected
    assert json.loads(output.figures[0])[0]["asked_at"] == 6
    assert encode_hot(state.hot) == bytes(handle.parts.kept["hot"])[16:]
    assert handle.parts.kept["hot"][16:] == twin.parts.kept["hot"][16:]
    kept = dict(handle.parts.kept)

    output = run(processor(handle, claim=3), [frame([claims[0]._replace(offset=9)], 3000)])
    (again,), rest = told(output)
    assert rest.empty
    assert encode_hot(again.hot) == encode_hot(state.hot)
    assert handle.parts.kept == kept
    (figures,) = json.loads(output.figures[0])
    assert (figures["batch"], figures["is_batch"], figures["asked_at"], figures["events"]) == (2, False, 9, 0)
    assert figures["g_first"] == figures["g_last"] + 1


@pytest.mark.parametrize("reached", [(0,), (1,), (0, 1)])
@pytest.mark.parametrize(("more", "time_ms"), [(1, 1000), (0, 1001)])
def test_a_batch_that_is_on_stamps_is_never_written_with_other_content(
    reached: tuple[int, ...], more: int, time_ms: int
) -> None:
    stopped = Stopped()
    tails = {part: stopped.second[part] for part in reached}
    with pytest.raises(WorkerFailure, match=r"StateError.*batch 2 of stamps partition . has digest .* an old copy"):
        stopped.again(tails, events(3 + more, first=3), time_ms)
    assert stopped.handle.parts.kept == stopped.before


def test_stamps_that_do_not_continue_the_state_are_an_error() -> None:
    handle = Handle()
    (tail, *_) = tails_of(run(processor(handle), [frame(events(3))])).values()
    foreign = {0: Tail(batch=tail.batch, time_ms=tail.time_ms, digest="f" * 32)}
    with pytest.raises(WorkerFailure, match=r"batch 1 of stamps partition 0 has digest ffff"):
        run(processor(handle, tails=foreign), [frame(events(3, first=3))])


def test_initial_stamp_tails_do_not_affect_later_batches() -> None:
    handle = Handle()
    tails = tails_of(run(processor(handle), [frame(events(3))]))
    made = processor(handle, tails=tails)
    for number in range(1, 4):
        run(made, [frame(events(3, first=3 * number), 1000 + number)])


@pytest.mark.parametrize("half", ["hot", "cold"])
def test_half_a_state_is_an_error(half: str) -> None:
    handle = Handle()
    run(processor(handle), [frame(events(3))])
    del handle.parts.kept[half]
    with pytest.raises(WorkerFailure, match=f"the {half} state is missing"):
        run(processor(handle), [frame(events(3, first=3))])


def test_a_worker_reads_the_cold_state_once_for_each_change_of_it() -> None:
    handle = Handle()
    made = processor(handle)
    for number in range(4):
        run(made, [frame(events(3, first=3 * number))])
    request_row = Row(CONTROL, 0, 0, 905, control=request("s", ["t0", "t1"]))
    run(made, [frame([*events(3, first=12), request_row])])
    run(made, [frame(events(3, first=15))])
    # The second batch adds a topic, and the fifth adds a subscription.
    assert handle.parts.read == ["hot", "cold", "hot", "cold", "hot", "cold", "hot", "hot", "hot", "cold"]


def test_a_cold_state_of_another_moment_is_an_error() -> None:
    handle = Handle()
    made = processor(handle)
    run(made, [frame(events(1))])
    former = handle.parts.kept["cold"]
    run(made, [frame(events(3, first=1))])
    assert handle.parts.kept["cold"] != former
    handle.parts.kept["cold"] = former
    with pytest.raises(WorkerFailure, match=r"the cold state is missing, or its parts are from different"):
        run(made, [frame(events(3, first=4))])


def test_damaged_state_is_an_error() -> None:
    handle = Handle()
    run(processor(handle), [frame(events(3))])
    handle.parts.kept["hot"][40] ^= 1
    with pytest.raises(WorkerFailure, match=r"StateError.*hot state is damaged"):
        run(processor(handle), [frame(events(3, first=3))])


def test_another_setting_than_the_state_was_made_with() -> None:
    handle = Handle()
    run(processor(handle), [frame(events(3))])
    with pytest.raises(WorkerFailure, match="min_subscriptions"):
        run(processor(handle, min_subscriptions=2), [frame(events(3, first=3))])


def test_an_offset_that_comes_twice_is_an_error() -> None:
    handle = Handle()
    made = processor(handle)
    run(made, [frame(events(6))])
    with pytest.raises(WorkerFailure, match="Offset was already processed"):
        run(made, [frame(events(6))])


def test_rows_that_bring_no_record_leave_the_state_as_it_is(monkeypatch: pytest.MonkeyPatch) -> None:
    handle = Handle()
    run(processor(handle), [frame([Row("a", 0, 0, 1, "a", 7)])])
    kept = {part: bytes(value) for part, value in handle.parts.kept.items()}
    monkeypatch.setattr("totalorder.streaming.source.rows.chunks_of", lambda *_: iter(()))
    output = run(processor(handle), [frame([Row("a", 0, 1, 1, "a", 7)])])
    assert len(output) == 0
    assert {part: bytes(value) for part, value in handle.parts.kept.items()} == kept


def test_only_engine_assertions_are_reported_as_defects(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def fail(*_: object, **__: object) -> None:
        raise AssertionError("of theirs")

    made = processor(Handle())
    with monkeypatch.context() as theirs:
        theirs.setattr("totalorder.streaming.query.processor.step", fail)
        with pytest.raises(AssertionError, match="of theirs"):
            run(made, [frame(events(3))])
    count = TopicManagers.count

    def count_and_skip(managers: TopicManagers, *run: Any) -> None:
        count(managers, *run)
        managers.g += 1

    monkeypatch.setattr(TopicManagers, "count", count_and_skip)
    with pytest.raises(WorkerFailure) as failed:
        run(made, [frame(events(3))])
    found = error_from(str(failed.value))
    assert isinstance(found, Defect)
    assert "an invariant of totalorder does not hold: g 0 to 4 for 3 events, 0 answers (totalorder.seq" in str(found)
    assert isinstance(failed.value.__cause__, AssertionError)
