"""A batch that runs again after compaction has removed one of its records stops before it writes."""

from dataclasses import replace
from types import SimpleNamespace

import pytest
from builders.chunks import chunk_of, frame_of

from totalorder.config import make_settings
from totalorder.errors import StateError
from totalorder.jobs.topics.output_tail import OutputTail, Tail
from totalorder.sequencer.batch import Row
from totalorder.sequencer.engine import EngineConfig
from totalorder.sequencer.wire.control import Subscribe, decode_answer, encode_request
from totalorder.sequencer.wire.stamps_codec import decode_part
from totalorder.streaming.checkpoint import replay
from totalorder.streaming.query import processor
from totalorder.streaming.query.operators import GroupParts
from totalorder.streaming.source.settings import SourceSettings

SETTINGS = make_settings(topics=("a",), checkpoint_dir="x", domain="d", stamps_partitions=2)
REQUEST = encode_request(Subscribe(id="s", generation=1, nonce="n", topics=("a",), lease_s=0, stamps_ends={}))
ROWS = [*(Row("a", 0, at, 10 + at, "a") for at in range(3)), Row("d.control", 0, 0, 20, control=REQUEST)]


def run(rows, written):
    """Run the first batch, and return its output records."""
    plan = processor.OperatorPlan(
        config=EngineConfig(domain="d", identity="test", stamps_partitions=2),
        starts={},
        source=SourceSettings.of(SETTINGS, "folder"),
        fail_unroutable=False,
        earlier=replay.EarlierOutput(at_start=written, settings=SETTINGS),
    )
    parts = GroupParts(SimpleNamespace(getOption=None, update=lambda _: None))
    output = processor.OperatorStep(plan).run([frame_of([chunk_of(rows)], 1000)], parts)
    return [(record.topic, record.partition, record.value) for record in output.records]


def written_by(partition, topic):
    """Return the output tail after a first attempt that wrote only to one Kafka partition."""
    values = [value for *to, value in run(ROWS, OutputTail()) if to == [topic, partition]]
    assert values
    if topic == "d.grants":
        return OutputTail(answers=tuple(map(decode_answer, values)))
    part = decode_part(values[-1])
    return OutputTail(tails={partition: Tail(batch=part.batch, time_ms=part.time_ms, digest=part.digest, g=part.g)})


@pytest.mark.parametrize("first", [(0, "d.grants"), (0, "d.stamps"), (1, "d.stamps")])
def test_a_replay_is_identical_or_stops(first) -> None:
    written = written_by(*first)
    assert run(ROWS, written) == run(ROWS, OutputTail())
    with pytest.raises(StateError, match=r"Replayed batch differs: batch 1 .*min\.compaction\.lag\.ms"):
        run(ROWS[1:], written)


def test_a_response_of_a_replaced_job_is_not_compared() -> None:
    written = written_by(0, "d.grants")
    assert run(ROWS[1:], replace(written, answers=(replace(written.answers[0], incarnation=7),)))


def test_a_retried_task_compares_with_what_is_written_by_now(monkeypatch) -> None:
    written = written_by(1, "d.stamps")
    monkeypatch.setattr(replay, "read_written", lambda *_: written)
    assert run(ROWS[1:], OutputTail())
    monkeypatch.setattr(processor.TaskContext, "get", lambda: SimpleNamespace(attemptNumber=lambda: 1))
    with pytest.raises(StateError, match="Replayed batch differs"):
        run(ROWS[1:], OutputTail())
