"""A trigger that runs again continues what its earlier attempts have written, or stops before it writes."""

from dataclasses import replace

import pytest

from totalorder.config import make_settings
from totalorder.errors import StateError
from totalorder.jobs.topics.output_tail import OutputTail, Tail
from totalorder.sequencer.batch import Batch, Row
from totalorder.sequencer.engine import EngineConfig, initial_state, step
from totalorder.sequencer.wire.control import Subscribe, encode_request
from totalorder.streaming.checkpoint import replay
from totalorder.streaming.checkpoint.replay import EarlierOutput, require_continuation, stamps_version

START = initial_state(EngineConfig(domain="d", identity="test", stamps_partitions=2))
REQUEST = encode_request(Subscribe(id="s", generation=1, nonce="n", topics=("a",), lease_s=0, stamps_ends={}))
CUTS = [
    [Row("a", 0, 0, 10, "a"), Row("a", 0, 1, 11, "a")],
    [Row("a", 0, 2, 12, "a"), Row("a", 0, 3, 13, "a")],
    [Row("a", 0, 4, 14, "a"), Row("d.control", 0, 0, 20, control=REQUEST)],
    [Row("a", 0, 5, 30, "a")],
]
COMPACTED = [CUTS[0], CUTS[1][1:], *CUTS[2:]]
DIFFERS = r"Replayed batch differs: .*min\.compaction\.lag\.ms"


def run(cuts, time_ms=1000, state=START):
    """Return the state and the effects after each cut."""
    results = []
    for rows in cuts:
        state, effects = step(state, Batch.of(time_ms, rows, cut=state.hot.batch + 1), {})
        results.append((state, effects))
    return results


def written(*batches, answered=0):
    """Return the output of an attempt that wrote so many batches to each stamps partition and to the grants topic."""
    effects = [effects for _, effects in run(CUTS)]
    stamps = [effects[batch - 1].stamps[partition] for partition, batch in enumerate(batches) if batch]
    return OutputTail(
        tails={one.partition: Tail(batch=one.batch, time_ms=one.time_ms, digest=one.digest, g=one.g) for one in stamps},
        answers=tuple(answer for done in effects[:answered] for answer in done.answers),
    )


def check(output, cuts, time_ms=1000, state=START):
    batches = [(done.stamps[0], after.hot.digests, done.answers) for after, done in run(cuts, time_ms, state)]
    require_continuation(output, state.hot, batches)


@pytest.mark.parametrize("output", [written(4, 0), written(1, 2), written(0, 3, answered=1), written(answered=4)])
def test_a_replay_is_identical_or_stops(output) -> None:
    check(output, CUTS)
    with pytest.raises(StateError, match=DIFFERS):
        check(output, COMPACTED)


def test_batches_that_nothing_has_written_may_differ() -> None:
    check(written(1, 1, answered=2), COMPACTED)


def test_a_replay_that_has_lost_its_last_batch_stops() -> None:
    with pytest.raises(StateError, match=r"has batch 4, but its trigger ends with batch 3"):
        check(written(2, 4), CUTS[:3])


@pytest.mark.parametrize("cuts", [[], CUTS[:1]])
def test_a_checkpoint_from_before_an_earlier_trigger_is_refused(cuts) -> None:
    with pytest.raises(StateError, match=r"out of date: .* at batch 0, but the stamps topic has batch 2"):
        check(written(2, 2), cuts, time_ms=900)


def test_another_time_or_content_is_refused() -> None:
    other = [CUTS[0], [row._replace(crc=7) for row in CUTS[1]], *CUTS[2:]]
    for cuts, time_ms in ((CUTS, 1001), (other, 1000)):
        with pytest.raises(StateError, match="does not match the stamps: batch 4 of stamps partition 1"):
            check(written(0, 4), cuts, time_ms)


def test_the_state_must_match_the_stamps_of_its_last_batch() -> None:
    check(written(4, 4, answered=4), [], state=run(CUTS)[-1][0])
    with pytest.raises(StateError, match="does not match the stamps: batch 4"):
        check(written(4, 4), [], state=run(COMPACTED)[-1][0])


def test_responses_of_a_replaced_job_or_an_earlier_trigger_are_not_compared() -> None:
    output = written(answered=4)
    check(replace(output, answers=(replace(output.answers[0], incarnation=7),)), COMPACTED)
    check(output, CUTS[3:], state=run(CUTS)[2][0])


def test_only_a_batch_that_was_begun_in_format_4_keeps_it() -> None:
    tails = {number: Tail(batch=7 + number, time_ms=1, digest="d", version=4) for number in (0, 1)}
    assert [stamps_version(OutputTail(tails=tails), batch) for batch in (8, 9)] == [4, 5]
    assert stamps_version(written(1, 1), 1) == 5


def test_a_retried_task_reads_what_is_written_by_now(monkeypatch) -> None:
    monkeypatch.setattr(replay, "read_written", lambda _: written(2, 1))
    earlier = EarlierOutput(at_start=OutputTail(), settings=make_settings(topics=("a",), checkpoint_dir="x"))
    assert (earlier.before(is_retry=False), earlier.before(is_retry=True)) == (OutputTail(), written(2, 1))
