"""Tests how the engine places losses before stamping in the total order."""

from collections.abc import Sequence
from typing import Any

import pytest
from builders.engine_input import BATCH_MS, DOMAIN, engine_config, run
from builders.sources import src
from hypothesis import given, settings, strategies as st

from totalorder.errors import StateError
from totalorder.sequencer import engine
from totalorder.sequencer.batch import Batch, Row
from totalorder.sequencer.engine import initial_state, step
from totalorder.sequencer.wire.control import (
    Answer,
    Rejection,
    Retire,
    Retired,
    Skip,
    Skipped,
    Subscribe,
    encode_request,
    skips_in,
)
from totalorder.sequencer.wire.signing import Signatures

KEY = "0123456789abcdef0123456789abcdef"


def event(offset: int, at: int, *, partition: int = 0, topic: str = "k") -> Row:
    return Row(topic, partition, offset, at, "T", topic_id=f"id-{topic}")


def asked(offset: int, value: bytes, at: int) -> Row:
    return Row(f"{DOMAIN}.control", 0, offset, at, control=value)


def skip(begin: int, end: int, *, partition: int = 0, topic: str = "k", topic_id: str = "") -> bytes:
    where: dict[str, Any] = {"topic": topic, "topic_id": topic_id or f"id-{topic}", "partition": partition}
    return encode_request(Skip(id="job", nonce="n", **where, begin=begin, end=end))


def answers(batches: Sequence[Sequence[Row]]) -> list[Answer]:
    _, effects = run(batches, engine_config(partitions=1))
    return [answer for each in effects for answer in each.answers]


def test_skip_is_ordered_at_its_request_and_the_partition_continues_after_it() -> None:
    first = [event(0, 1), event(1, 2)]
    second = [asked(0, skip(2, 9), 3)]
    third = [event(9, 4)]
    state, effects = run([first, second, third], engine_config(partitions=1))
    (told,) = effects[1].answers
    assert isinstance(told, Skipped)
    assert (told.g, told.offset, told.topic, told.topic_id, told.lost) == (3, 0, "k", "id-k", {0: (2, 9)})
    assert [each.stamps[0].g for each in effects] == [2, 3, 4]
    assert [each.stamps[0].control_g for each in effects] == [0, 3, 3]
    assert [dict(each.stamps[0].next_offsets) for each in effects] == [{src("k"): 2}, {src("k"): 9}, {src("k"): 10}]
    assert state.hot.next_offsets.tolist() == [10]


def test_grant_after_a_skip_starts_after_the_skipped_range() -> None:
    subscribe = encode_request(Subscribe(id="r", generation=1, nonce="n", topics=("T",), lease_s=0, stamps_ends={}))
    _, grant = answers([[asked(0, skip(0, 7, partition=3), 1), asked(1, subscribe, 2)]])
    assert grant.next_offsets == {src("k", 3): 7}  # type: ignore[union-attr]


def test_repeated_skip_reports_each_lost_offset_once() -> None:
    """A job that was killed may report the loss again, possibly with a larger range."""
    said = answers([[event(0, 1)], [asked(0, skip(1, 5), 2), asked(1, skip(1, 5), 3)], [asked(2, skip(1, 8), 4)]])
    assert [answer.lost for answer in said if isinstance(answer, Skipped)] == [{0: (1, 5)}, {}, {0: (5, 8)}]


def test_stamped_offsets_are_not_reported_as_lost() -> None:
    (told,) = answers([[event(0, 1), event(3, 2)], [asked(0, skip(0, 6), 3)]])
    assert isinstance(told, Skipped)
    assert told.lost == {0: (4, 6)}


def test_skipped_range_starts_at_the_recorded_offset() -> None:
    state = initial_state(engine_config(partitions=1))
    _, done = step(state, Batch.of(BATCH_MS, [asked(0, skip(0, 9), 1)]), {src("k"): 5})
    (told,) = done.answers
    assert isinstance(told, Skipped)
    assert told.lost == {0: (5, 9)}


def test_event_within_a_skipped_range_stops_the_job() -> None:
    with pytest.raises(StateError, match=r"already processed: offset 3 of k\[0\], but the next expected offset is 9"):
        run([[asked(0, skip(0, 9), 1)], [event(3, 2)]], engine_config())


def test_skip_for_a_retired_topic_is_rejected() -> None:
    retire = encode_request(Retire(id="job", nonce="n", topic="k", topic_id="id-k", seen={0: 4}))
    rows = [[event(0, 1)], [asked(0, retire, 2), asked(1, skip(1, 9), 3)], [asked(2, skip(1, 9), 4)]]
    told, *refused = answers(rows)
    assert isinstance(told, Retired)
    assert [(type(answer), getattr(answer, "reason", "")) for answer in refused] == [
        (Rejection, "the topic was retired")
    ] * 2


def test_skip_for_the_control_topic_or_beyond_the_topic_limit_is_rejected(monkeypatch: pytest.MonkeyPatch) -> None:
    (refused,) = answers([[asked(0, skip(0, 9, topic=f"{DOMAIN}.control"), 1)]])
    assert isinstance(refused, Rejection)
    assert "no event topic" in refused.reason
    monkeypatch.setattr(engine, "MAX_KAFKA_TOPICS", 1)
    refused, told = answers([[event(0, 1)], [asked(0, skip(0, 9, topic="more"), 2)], [asked(1, skip(1, 9), 3)]])
    assert isinstance(refused, Rejection)
    assert isinstance(told, Skipped)


def test_skip_without_the_control_key_is_rejected() -> None:
    signatures = Signatures(keys=(KEY,), domain=DOMAIN)
    state = initial_state(engine_config(partitions=1))
    state, done = step(state, Batch.of(BATCH_MS, [asked(0, skip(0, 9), 1)]), {}, signatures=signatures)
    (refused,) = done.answers
    assert isinstance(refused, Rejection)
    assert "the domain's control key" in refused.reason
    assert state.cold.sources == ()
    request = Skip(id="job", nonce="n", topic="k", topic_id="id-k", partition=0, begin=0, end=9)
    signed = encode_request(request, signatures.signer("/retire"))
    _, done = step(state, Batch.of(BATCH_MS, [asked(1, signed, 1)]), {}, signatures=signatures)
    assert isinstance(done.answers[0], Skipped)


def test_unsigned_retire_does_not_affect_a_new_topic_in_the_same_batch() -> None:
    """Events of a new topic that follow the rejected request are still stamped."""
    signatures = Signatures(keys=(KEY,), domain=DOMAIN)
    forged = encode_request(Retire(id="job", nonce="n", topic="k", topic_id="id-k", seen={0: 0}))
    batch = Batch.of(BATCH_MS, [asked(0, forged, 1), event(0, 2)])
    _, done = step(initial_state(engine_config(partitions=1)), batch, {}, signatures=signatures)
    (refused,) = done.answers
    assert isinstance(refused, Rejection)
    assert done.stamps[0].rows.g.tolist() == [2]


@pytest.mark.parametrize("word", [b"retire", rb"\u0072etire"])
def test_event_after_a_retire_request_allocates_no_topic_number(word: bytes) -> None:
    """This holds for any spelling of the request, because recovery cannot reproduce an id that no stamp shows."""
    value = encode_request(Retire(id="job", nonce="n", topic="k", topic_id="id-k", seen={0: 0}))
    batch = Batch.of(BATCH_MS, [asked(0, value.replace(b"retire", word), 1), event(0, 2)])
    state, done = step(initial_state(engine_config(partitions=1)), batch, {})
    assert isinstance(done.answers[0], Retired)
    assert state.cold.topics == ()


@settings(max_examples=60, deadline=None)
@given(st.lists(st.tuples(st.sampled_from("ab"), st.booleans(), st.integers(1, 3)), max_size=20), st.data())
def test_skips_do_not_depend_on_batch_boundaries(items: list[tuple[str, bool, int]], data: st.DataObject) -> None:
    """Losses, their positions and the end offsets do not depend on batch boundaries."""
    reached: dict[str, int] = {}
    rows: list[Row] = []
    for at, (topic, is_loss, count) in enumerate(items):
        begin = reached.get(topic, 0)
        reached[topic] = begin + (count if is_loss else 1)
        value = skip(begin, begin + count, topic=topic)
        controls = sum(row.control is not None for row in rows)
        rows.append(asked(controls, value, at) if is_loss else event(begin, at, topic=topic))
    cut = data.draw(st.integers(0, len(rows)))
    whole = run([rows], engine_config())
    state, effects = run([rows[:cut], rows[cut:]], engine_config())
    told = [answer for each in effects for answer in each.answers]
    assert [(a.g, a.lost) for a in told if isinstance(a, Skipped)] == [
        (a.g, a.lost) for each in whole[1] for a in each.answers if isinstance(a, Skipped)
    ]
    ends = dict(zip(state.cold.sources, state.hot.next_offsets.tolist(), strict=True))
    names = {state.cold.kafka_topics[rank].name: end for (rank, _), end in ends.items()}
    assert names == reached


def test_skip_request_with_json_escapes_is_recognized() -> None:
    """JSON allows such escapes, and the job and recovery must both recognize the request."""
    escaped = skip(0, 7).replace(b'"skip"', b'"\\u0073\\u006bip"')
    assert escaped != skip(0, 7)
    assert [each.end for each in skips_in([b"junk", escaped, b"\\u", skip(0, 8)])] == [7, 8]
    (told,) = answers([[asked(0, escaped, 1)]])
    assert isinstance(told, Skipped)
    assert told.lost == {0: (0, 7)}


def test_unsigned_skip_is_ignored_when_signatures_are_required() -> None:
    signatures = Signatures(keys=(KEY,), domain=DOMAIN)
    assert list(skips_in([skip(0, 7)], signatures)) == []
