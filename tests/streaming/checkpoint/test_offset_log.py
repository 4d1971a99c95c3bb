"""Tests a batch's entry in Spark's log: round trips, rejection of damaged entries, and division into slices."""

import base64
import json
import random
from collections.abc import Iterable
from itertools import batched, chain
from typing import Any

import pytest
import zstandard
from hypothesis import given, strategies as st

from totalorder.errors import StateError
from totalorder.jobs.reading.ranges import SliceEnd
from totalorder.streaming.checkpoint.offset_log import (
    MAX_ADVANCES,
    MAX_LISTED,
    MAX_OFFSET,
    MAX_SAMPLES,
    BatchEnd,
    SampleColumns,
    Span,
    batches_of,
    slices_of,
)

Ends = dict[int, tuple[int, ...]]


def columns_of(looks: Iterable[Iterable[tuple[int, int]]]) -> SampleColumns:
    """Builds the columns from the (place, count) pairs of each sample."""
    return SampleColumns.of_listed([list(chain.from_iterable(look)) for look in looks])


def pairs_of(looks: SampleColumns) -> list[list[tuple[int, ...]]]:
    return [list(batched(look, 2, strict=True)) for look in looks.listed()]


@st.composite
def batches(draw: st.DrawFn) -> tuple[BatchEnd, BatchEnd, dict[tuple[int, int], int]]:
    """Draws a start, an end and the start offsets of new partitions. Topics can appear, grow and disappear."""
    rng = random.Random(draw(st.integers(0, 2**32)))
    numbers = sorted(rng.sample(range(12), rng.randint(1, 5)))
    begins: Ends = {
        n: tuple(rng.randint(0, 50) for _ in range(rng.randint(1, 4))) for n in numbers if rng.random() < 0.7
    }
    starts: dict[tuple[int, int], int] = {}
    ends: Ends = {}
    looks: list[dict[int, int]] = [{} for _ in range(rng.randint(0, 5))]
    place = 0
    for number in numbers:
        if number in begins and rng.random() < 0.2:
            continue
        row = []
        for partition in range(len(begins.get(number, ())) + rng.randint(number not in begins, 2)):
            at = begins[number][partition] if partition < len(begins.get(number, ())) else rng.choice([0, 0, 7])
            if at == 7:
                starts[(number, partition)] = 7
            for look in looks:
                if rng.random() < 0.4:
                    look[place] = rng.randint(1, 9)
                    at += look[place]
            row.append(at + rng.choice([0, rng.randint(0, 20)]))
            place += 1
        ends[number] = tuple(row)
    cut = rng.randint(0, 2**40)
    begin = BatchEnd(cut=cut, order=-1, ends=begins)
    packed = columns_of(sorted(look.items()) for look in looks if look)
    return begin, BatchEnd(cut=cut + 1, order=rng.randint(-1, 3), ends=ends, looks=packed), starts


def naive_spans(begin: BatchEnd, end: BatchEnd, starts: dict[tuple[int, int], int]) -> list[Span]:
    """A reference implementation: assigns each offset to the first sample that includes it."""
    spans = []
    for place, (number, partition) in enumerate(end.places):
        known = begin.ends.get(number, ())
        at = known[partition] if partition < len(known) else starts.get((number, partition), 0)
        until = end.ends[number][partition]
        sight = [at]
        for look in pairs_of(end.looks):
            sight.append(sight[-1] + sum(count for index, count in look if index == place))
        slice_of = [
            next((k for k, seen in enumerate(sight[1:]) if offset < seen), len(end.looks))
            for offset in range(at, until)
        ]
        last = {number_of_slice: at + i + 1 for i, number_of_slice in enumerate(slice_of)}
        if until > at:
            spans.append(Span(number, partition, at, until, tuple(SliceEnd(k, last[k]) for k in sorted(last))))
    return spans


@given(batches())
def test_batch_end_round_trips_through_json(batch: tuple[BatchEnd, BatchEnd, Any]) -> None:
    for end in batch[:2]:
        assert BatchEnd.decode(json.loads(json.dumps(end.encode())), "it") == end


@given(batches())
def test_slices_match_the_reference(
    batch: tuple[BatchEnd, BatchEnd, dict[tuple[int, int], int]],
) -> None:
    assert slices_of(*batch) == naive_spans(*batch)


def test_offset_samples_are_encoded_as_place_and_count_pairs() -> None:
    end = BatchEnd(cut=3, order=-1, ends={0: (5,), 4: (9, 2)}, looks=columns_of([[(0, 1), (2, 1)], [(1, 4)]]))
    assert pairs_of(end.looks) == [[(0, 1), (2, 1)], [(1, 4)]]
    assert end.places == [(0, 0), (4, 0), (4, 1)]
    assert json.dumps(end.encode()) == (
        '{"version": 1, "cut": 3, "order": -1, "ends": {"0": [5], "4": [9, 2]}, "looks": [[0, 1, 2, 1], [1, 4]]}'
    )


def test_the_order_in_which_a_log_has_the_topics_does_not_matter() -> None:
    end = BatchEnd(cut=3, order=-1, ends={0: (5,), 4: (9, 2)})
    content = end.encode()
    assert BatchEnd.decode({**content, "ends": dict(reversed(content["ends"].items()))}, "it").places == end.places


def test_many_samples_of_few_partitions_keep_their_order() -> None:
    looks = [[(k % 3, 1)] for k in range(300)]
    end = BatchEnd(cut=1, order=-1, ends={0: (300,) * 3}, looks=columns_of(looks))
    begin = BatchEnd(cut=0, order=-1, ends={0: (0,) * 3})
    assert slices_of(begin, end, {}) == naive_spans(begin, end, {})


@pytest.mark.parametrize(("advances", "version"), [(MAX_LISTED, 2), (MAX_LISTED + 1, 3)])
def test_only_a_large_entry_is_packed(advances: int, version: int) -> None:
    rng = random.Random(0)
    looks = [
        [(at, rng.choice([1, 300, 2**33])) for at in sorted(rng.sample(range(70_000), size))]
        for size in (7, advances - 7)
    ]
    end = BatchEnd(cut=1, ends={0: (2**40,) * 70_000}, looks=columns_of(looks), times=(5, 6, 9))
    content = json.loads(json.dumps(end.encode()))
    assert (content["version"], isinstance(content["looks"], str)) == (version, version == 3)
    assert pairs_of(BatchEnd.decode(content, "it").looks) == looks


def packed(raw: bytes) -> str:
    return base64.b64encode(zstandard.ZstdCompressor(write_checksum=True).compress(raw)).decode()


RAW = bytes.fromhex("02000000 03000000 010101 0201 0002ff 010104")
"""The samples of GOOD as docs/reference/formats.md specifies them."""
PACKED = {"version": 3, "cut": 3, "topic_order": [], "times": [5, 1, 1], "ends": {"0": [5], "4": [9, 2]}}


def test_packed_samples_follow_the_specification() -> None:
    looks = BatchEnd.decode({**PACKED, "looks": packed(RAW)}, "it").looks
    assert looks.listed() == GOOD["looks"]
    assert zstandard.decompress(base64.b64decode(looks.packed())) == RAW


@pytest.mark.parametrize(
    "looks",
    [
        *(None, [[0, 1]], "", "é", "AAAA", packed(RAW)[:-4], packed(RAW)[:-8] + "AAAAAAAA"),
        *map(packed, (b"", RAW[:-1], RAW + b"\0", RAW[:8] + b"\x09" + RAW[9:], b"\xff" * 11, bytes(17_000_000))),
        *map(packed, (RAW[:11] + b"\2\2" + RAW[13:], RAW[:14] + b"\3" + RAW[15:], RAW[:-1] + b"\0")),
    ],
    ids=lambda looks: str(looks)[:30],
)
def test_damaged_packed_samples_are_refused(looks: Any) -> None:
    with pytest.raises(StateError, match="is damaged: offset 7"):
        BatchEnd.decode({**PACKED, "looks": looks}, "offset 7")


GOOD = {"version": 1, "cut": 3, "order": -1, "ends": {"0": [5], "4": [9, 2]}, "looks": [[0, 1, 2, 1], [1, 4]]}
MANY = MAX_SAMPLES + 1


@pytest.mark.parametrize(
    ("change", "said"),
    [
        ({"version": 5}, "version 5"),
        ({"version": 4}, "'cuts' must be its only field"),
        ({"version": 2}, "unexpected set of fields"),
        ({"version": True}, "version True"),
        ({"version": "1" * 999}, "version '1111"),
        ({"more": 1}, "fields"),
        ({"cut": -1}, "cut -1"),
        ({"cut": True}, "integer"),
        ({"cut": 2**60}, "cut"),
        ({"cut": 1.0}, "integer"),
        ({"order": -2}, "order -2"),
        ({"order": "0"}, "integer"),
        ({"order": 2**31}, "order"),
        ({"ends": [[5]]}, "mapping"),
        ({"ends": {"0": 5}}, "list"),
        ({"ends": {"0": [5], "4": []}, "looks": []}, "no partition"),
        ({"ends": {"0": [5], "4": [9, -1]}, "looks": []}, "offset"),
        ({"ends": {"0": [MAX_OFFSET + 1]}, "looks": []}, "offset"),
        ({"ends": {"0": [2**70]}, "looks": []}, "offset"),
        ({"ends": {"0": [True]}, "looks": []}, "integer"),
        ({"ends": {"0": [None]}, "looks": []}, "integer"),
        ({"ends": {"-1": [5]}, "looks": []}, "invalid topic number"),
        ({"ends": {"00": [5]}, "looks": []}, "invalid topic number"),
        ({"ends": {"٣": [5]}, "looks": []}, "invalid topic number"),
        ({"ends": {"": [5]}, "looks": []}, "invalid topic number"),
        ({"ends": {"9" * 10: [5]}, "looks": []}, "numbers"),
        ({"ends": {"9" * 5000: [5]}, "looks": []}, "invalid topic number"),
        ({"ends": {7: [5]}, "looks": []}, "invalid topic number"),
        ({"ends": {"0": [0] * 100_001}, "looks": []}, "partitions"),
        ({"looks": {}}, "must be a list"),
        ({"looks": ["01"]}, "list"),
        ({"looks": [[0, 1], []]}, "empty"),
        ({"looks": [[0, 1, 2]]}, "without a count"),
        ({"looks": [[0, 0]]}, "count"),
        ({"looks": [[0, -1]]}, "count"),
        ({"looks": [[0, 2**80]]}, "count"),
        ({"looks": [[0, 1.5]]}, "integer"),
        ({"looks": [[3, 1]]}, "unknown partition"),
        ({"looks": [[-1, 1]]}, "unknown partition"),
        ({"looks": [[2, 1, 0, 1]]}, "ascend"),
        ({"looks": [[0, 1, 0, 1]]}, "ascend"),
        ({"looks": [[0, 3], [0, 3]]}, "exceed the end offsets"),
        ({"looks": [[0, MAX_OFFSET]] * MAX_SAMPLES}, "exceed the end offsets"),
        ({"ends": {"0": [MANY]}, "looks": [[0, 1]] * MANY}, "too many"),
        (
            {"ends": {"0": [9] * 50}, "looks": [[p for i in range(50) for p in (i, 1)]] * (MAX_ADVANCES // 50 + 2)},
            "many",
        ),
    ],
)
def test_damaged_entry_is_refused_with_its_location_and_reason(change: dict[str, Any], said: str) -> None:
    BatchEnd.decode(GOOD, "offset 7")
    with pytest.raises(
        StateError, match=r"^(Checkpoint file is damaged|Unsupported checkpoint version): offset 7"
    ) as refused:
        BatchEnd.decode({**GOOD, **change}, "offset 7")
    assert said in str(refused.value)
    assert len(str(refused.value)) < 500


@pytest.mark.parametrize("content", [None, [], "x", 7, {}, {k: v for k, v in GOOD.items() if k != "looks"}])
def test_content_that_is_not_a_batch_end_is_refused(content: Any) -> None:
    with pytest.raises(StateError, match="is damaged: offset 7"):
        BatchEnd.decode(content, "offset 7")


def test_an_impossible_end_cannot_be_made() -> None:
    with pytest.raises(StateError, match="ascend"):
        BatchEnd(cut=1, order=-1, ends={4: (1,), 0: (1,)})
    with pytest.raises(StateError, match="length"):
        BatchEnd(cut=1, order=-1, ends={0: (9,)}, looks=SampleColumns(sizes=(1,), places=(0, 0), counts=(1, 1)))
    with pytest.raises(StateError, match="without a sample"):
        BatchEnd(cut=1, order=-1, ends={0: (9,)}, looks=SampleColumns(places=(0,), counts=(1,)))


@pytest.mark.parametrize(
    ("end", "said"),
    [
        (BatchEnd(cut=9, order=-1, ends={0: (5, 5)}), "not consecutive"),
        (BatchEnd(cut=8, order=-1, ends={0: (5,)}), "lost partitions"),
        (BatchEnd(cut=8, order=-1, ends={0: (5, 4)}), "partition 1 of topic number 0 at 4"),
        (
            BatchEnd(cut=8, order=-1, ends={0: (6, 5)}, looks=columns_of([[(0, 2)]])),
            "partition 0 of topic number 0 at 6",
        ),
        (BatchEnd(cut=8, order=-1, ends={0: (5, 5), 1: (2,)}), "partition 0 of topic number 1 at 2"),
    ],
)
def test_an_end_that_does_not_follow_its_begin_is_refused(end: BatchEnd, said: str) -> None:
    with pytest.raises(StateError, match=said):
        slices_of(BatchEnd(cut=7, order=-1, ends={0: (5, 5)}), end, {(1, 0): 3})


def lone(cut):
    return BatchEnd(cut=cut, ends={0: (cut,)}, times=(cut,))


def test_an_entry_lists_the_cuts_of_its_trigger():
    end = BatchEnd(cut=5, ends={0: (5,)}, times=(5,), earlier=(lone(3), lone(4)))
    found = BatchEnd.decode(json.loads(json.dumps(end.encode())), "here")
    assert found == end
    assert batches_of(lone(2), found) == [(lone(cut), lone(cut + 1)) for cut in (2, 3, 4)]


@pytest.mark.parametrize(
    ("cuts", "said"),
    [
        ([lone(1).encode()], "2 to 64 entries"),
        ([lone(cut).encode() for cut in range(65)], "2 to 64 entries"),
        ([lone(1).encode(), lone(3).encode()], "not consecutive"),
        ([lone(1).encode(), BatchEnd(cut=2, ends={0: (2,)}).encode()], "not of version 2 or 3"),
        ([lone(1).encode(), None], "not of version 2 or 3"),
    ],
)
def test_a_damaged_list_of_cuts_is_refused(cuts, said):
    with pytest.raises(StateError, match=f"damaged: here .*{said}"):
        BatchEnd.decode({"version": 4, "cuts": cuts}, "here")
