"""Cuts survive a round trip from the nearest key cut on, and invalid records give clear errors."""

import contextlib
import json
from collections.abc import Iterable, Sequence
from dataclasses import replace
from itertools import pairwise

import numpy as np
import pyarrow as pa
import pytest
from builders.cuts import runs
from hypothesis import given, settings, strategies as st

from totalorder.errors import Contradiction, EventsLost, LimitExceeded, WireError
from totalorder.sequencer.wire.cuts import (
    KEY_EVERY,
    Cut,
    CutEncoder,
    CutsAssembler,
    SlicePart,
    encode_cut,
    stamped_offsets,
    start_of_newest_trigger,
)
from totalorder.sequencer.wire.limits import MAX_CUT_ADVANCES, MAX_CUT_SLICES
from totalorder.sequencer.wire.names import DomainTopics
from totalorder.sequencer.wire.stamps import Source
from totalorder.sequencer.wire.stamps_codec import WireRecord

A, B, C = Source("a", "id-a", 0), Source("a", "id-a", 1), Source("b", "id-b", 0)
Look = list[tuple[int, int]]
BIG = 2**62 - 1


def cut(number: int, begins: Sequence[int], ends: Sequence[int], looks: Iterable[Look] = (), **more: object) -> Cut:
    given = {"domain": "d", "incarnation": 1, "sources": (A, B, C)[: len(begins)]} | more
    return Cut.of(cut=number, begins=begins, ends=ends, looks=looks, **given)  # type: ignore[arg-type]


def headers(record: WireRecord) -> dict[str, bytes]:
    return dict(record.headers)


def read(assembler: CutsAssembler, *records: WireRecord) -> list[Cut]:
    return [found for record in records for found in assembler.add(record.value, headers(record))]


def says(cut: Cut) -> tuple[object, ...]:
    """Returns all fields of a cut as plain values."""
    columns = (cut.begins, cut.slice_start, cut.source_index, cut.count)
    return (cut.domain, cut.incarnation, cut.cut, cut.sources, cut.topic_order, *[c.tolist() for c in columns])


def same(found: Sequence[Cut], expected: Sequence[Cut]) -> None:
    assert list(map(says, found)) == list(map(says, expected))


@pytest.mark.slow
@given(run=runs(), key_every=st.integers(1, 4), data=st.data())
def test_cuts_round_trip_from_the_first_key_cut(run: list[Cut], key_every: int, data: st.DataObject) -> None:
    encoder = CutEncoder(key_every=key_every)
    records = [encoder.encode(one) for one in run]
    begin = data.draw(st.integers(0, len(run) - 1))
    keys = [at for at, record in enumerate(records) if headers(record)["key"] == b"1" and at >= begin]
    same(read(CutsAssembler(domain="d"), *records[begin:]), run[keys[0] :] if keys else [])


@pytest.mark.slow
@given(run=runs())
def test_slices_match_the_reference(run: list[Cut]) -> None:
    for one in run:
        at = dict(zip(one.sources, one.begins.tolist(), strict=True))
        slices = []
        for number, (start, end) in enumerate(zip(one.slice_start[:-1], one.slice_start[1:], strict=True)):
            for place, count in zip(one.source_index[start:end].tolist(), one.count[start:end].tolist(), strict=True):
                source = one.sources[place]
                slices.append(SlicePart(number, source, at[source], at[source] + count))
                at[source] += count
        assert list(one.parts) == slices
        assert one.ends.tolist() == [at[source] for source in one.sources]
        again = Cut.of(
            **{
                name: getattr(one, name) for name in ("domain", "incarnation", "cut", "sources", "topic_order", "looks")
            },
            begins=one.begins.tolist(),
            ends=one.ends.tolist(),
            times=one.times,
        )
        same([again], [one])
        assert again.same_as(one)


def test_offset_samples_define_the_slices() -> None:
    """The records after the last sample form the last slice, and a sample may contain nothing new."""
    one = cut(1, [5, 0, 7], [9, 3, 7], [[(1, 2)], [], [(1, 1), (0, 3)]])
    assert one.looks == (((1, 2),), (), ((0, 3), (1, 1)))
    assert one.parts == (SlicePart(0, B, 0, 2), SlicePart(2, A, 5, 8), SlicePart(2, B, 2, 3), SlicePart(3, A, 8, 9))


def test_key_cut_is_written_first_periodically_and_when_more_than_end_offsets_change() -> None:
    encoder = CutEncoder()
    many = [cut(number, [number - 1], [number]) for number in range(1, 3 * KEY_EVERY)]
    keys = [headers(encoder.encode(one))["key"] for one in many]
    assert keys == ([b"1"] + [b"0"] * (KEY_EVERY - 1)) * 2 + [b"1"] + [b"0"] * (KEY_EVERY - 2)
    last = len(many)
    for changed in (
        cut(last + 1, [last, 0], [last, 1]),  # a source joins
        cut(last + 2, [last, 1], [last, 2], topic_order=("a",)),
        cut(last + 4, [last, 2], [last, 3], topic_order=("a",)),  # a cut number is skipped
        cut(last + 5, [last, 4], [last, 5], topic_order=("a",)),  # an offset is skipped
        cut(last + 6, [last, 5], [last, 6], topic_order=("a",), domain="e"),
    ):
        assert headers(encoder.encode(changed))["key"] == b"1"
    assert headers(encoder.encode(cut(last + 7, [last, 6], [last, 7], topic_order=("a",), domain="e")))["key"] == b"0"


def test_key_cut_is_written_by_time_when_batches_are_rare() -> None:
    """Otherwise retention could delete the only key cut, and readers could not discover the list of topics."""
    encoder = CutEncoder()
    times = [100, 400, 699, 700, 1_299, 90_000]
    many = [cut(number, [number - 1], [number]) for number in range(1, len(times) + 1)]
    keys = [headers(encoder.encode(one, now_s=at))["key"] for one, at in zip(many, times, strict=True)]
    assert keys == [b"1", b"0", b"0", b"1", b"0", b"1"]


@pytest.mark.parametrize(
    ("wrong", "why"),
    [
        ({"cut": 0}, "cut is out of range"),
        ({"incarnation": -1}, "incarnation is out"),
        ({"sources": (A, A, C)}, "duplicate source"),
        ({"sources": (A, B, Source("x" * 250, "i", 0))}, "not a string"),
        ({"sources": (A, B, Source("x", "", 0))}, "not a string"),
        ({"sources": (A, B, Source("x", "i", -1))}, "partition"),
        ({"topic_order": ("a", "a")}, "twice"),
        ({"begins": [0, -1, 0]}, "negative start offset"),
        ({"ends": [9, 3, 6]}, "sample is beyond|is not positive|ascend|end"),
        ({"looks": [[(0, 5)]]}, "sample is beyond"),
        ({"looks": [[(0, 0)]]}, "is not positive"),
        ({"looks": [[(0, 1), (0, 1)]]}, "do not ascend"),
        ({"looks": [[(3, 1)]]}, "refers to an unknown source"),
        ({"ends": [BIG + 1, 3, 8]}, "end offset is too large"),
    ],
)
def test_invalid_cut_is_refused(wrong: dict[str, object], why: str) -> None:
    right: dict[str, object] = {
        "begins": [5, 0, 7],
        "ends": [9, 3, 7],
        "cut": 1,
        "looks": [[(0, 1)]],
        "topic_order": (),
    }
    right |= {"sources": (A, B, C), "domain": "d", "incarnation": 1}
    Cut.of(**right)  # type: ignore[arg-type]
    with pytest.raises(ValueError, match=why):
        Cut.of(**right | wrong)  # type: ignore[arg-type]


def test_own_topics_of_the_longest_domain_fit_kafka_s_limit_of_names() -> None:
    assert max(len(name) for name in DomainTopics(domain="d" * 100 + "." + "e" * 60).own()) <= 249
    assert DomainTopics(domain="d").cuts == "d.cuts"
    assert "d.cuts" in DomainTopics(domain="d").own()


# --- repeated cut numbers ---------------------------------------------------------------------------------------------


def key(one: Cut) -> WireRecord:
    return encode_cut(one, is_key=True)


def delta(one: Cut) -> WireRecord:
    return encode_cut(one, is_key=False)


ONE, TWO, THREE = cut(1, [0], [4], [[(0, 1)]]), cut(2, [4], [5]), cut(3, [5], [9])
OTHER_TWO, OTHER_THREE = cut(2, [4], [6]), cut(3, [6], [9])


def test_duplicate_cuts_are_dropped() -> None:
    found = read(
        CutsAssembler(domain="d"), key(ONE), key(ONE), delta(TWO), key(TWO), delta(TWO), key(ONE), delta(THREE)
    )
    same(found, [ONE, TWO, THREE])


def test_a_cut_that_never_reached_spark_s_log_is_replaced_by_the_next_of_its_number() -> None:
    found = read(CutsAssembler(domain="d"), key(ONE), delta(TWO), key(OTHER_TWO), delta(OTHER_THREE))
    same(found, [ONE, TWO, OTHER_TWO, OTHER_THREE])


def test_next_cut_restores_the_version_that_it_continues() -> None:
    """A second process lost the race for Spark's log, and its cut came last."""
    for last in (delta(THREE), key(THREE)):
        found = read(CutsAssembler(domain="d"), key(ONE), delta(TWO), key(OTHER_TWO), last, key(OTHER_TWO))
        same(found, [ONE, TWO, OTHER_TWO, TWO, THREE])


def test_stale_cut_without_a_new_partition_does_not_replace_the_stamped_one() -> None:
    """The next cut would appear to continue it too, if its new partition could start at any offset."""
    stamped, late = cut(2, [4, 7], [5, 8]), cut(2, [4], [5])
    after = cut(3, [5, 8], [6, 8])
    for last in (delta(after), key(after)):
        found = read(CutsAssembler(domain="d"), key(ONE), key(stamped), key(late), last)
        same(found, [ONE, stamped, late, stamped, after])


@pytest.mark.parametrize("behind", [delta(THREE), key(THREE), delta(cut(4, [9], [10]))])
def test_reading_that_started_at_an_abandoned_cut_restarts(behind: WireRecord) -> None:
    five, six = cut(5, [10], [11]), cut(6, [11], [12])
    assembler = CutsAssembler(domain="d")
    same(read(assembler, key(OTHER_TWO)), [OTHER_TWO])
    is_key = headers(behind)["key"] == b"1"
    same(read(assembler, behind), [THREE] if is_key else [])
    if not is_key:
        same(read(assembler, delta(cut(4, [9], [10])), key(five), delta(six)), [five, six])
        with pytest.raises(EventsLost, match="from cut 6 to 8"):
            read(assembler, key(cut(8, [0], [1])))


def test_cuts_must_continue_from_the_first_cut_of_the_domain() -> None:
    for wrong in (delta(cut(2, [3], [5])), key(cut(2, [3], [5]))):
        with pytest.raises(Contradiction, match="cut 2 of"):
            read(CutsAssembler(domain="d"), key(ONE), wrong)
    with pytest.raises(EventsLost, match="from cut 1 to 3"):
        read(CutsAssembler(domain="d"), key(ONE), key(THREE))


def test_superseded_cut_is_restored_when_it_is_written_again() -> None:
    assembler = CutsAssembler(domain="d")
    same(read(assembler, key(ONE), delta(TWO), key(OTHER_TWO), key(TWO)), [ONE, TWO, OTHER_TWO, TWO])
    same(read(assembler, delta(THREE)), [THREE])


def test_cuts_that_differ_only_in_offset_samples_are_distinct() -> None:
    one, other = cut(2, [4], [6]), cut(2, [4], [6], [[(0, 1)]])
    found = read(CutsAssembler(domain="d"), key(ONE), delta(one), key(other), delta(OTHER_THREE))
    same(found, [ONE, one, other, OTHER_THREE])


def test_sources_that_do_not_advance_make_another_cut_too() -> None:
    """Otherwise the cuts that continue it could not be decoded."""
    other = cut(2, [4, 0], [5, 0])
    after = cut(3, [5, 0], [5, 1])
    found = read(CutsAssembler(domain="d"), key(ONE), delta(TWO), key(other), delta(after))
    same(found, [ONE, TWO, other, after])


def test_versions_kept_per_cut_number_are_limited() -> None:
    assembler = CutsAssembler(domain="d")
    read(assembler, key(ONE), *(key(cut(2, [4], [end])) for end in range(5, 100)))
    same(read(assembler, delta(cut(3, [96], [97]))), [cut(2, [4], [96]), cut(3, [96], [97])])
    assembler = CutsAssembler(domain="d")
    read(assembler, key(ONE), *(key(cut(2, [4], [end])) for end in range(5, 100)))
    with pytest.raises(Contradiction):
        read(assembler, delta(cut(3, [95], [97])))


def test_topics_join_and_leave() -> None:
    joined = cut(2, [4, 7], [4, 9], sources=(A, C))
    left = cut(3, [9], [10], sources=(C,))
    again = cut(4, [10, 0], [10, 2], sources=(C, Source("a", "another", 0)))
    encoder = CutEncoder()
    run = [ONE, joined, left, again]
    same(read(CutsAssembler(domain="d"), *map(encoder.encode, run)), run)


@pytest.mark.parametrize("wrong", [key(OTHER_THREE), delta(OTHER_THREE), delta(cut(3, [5], [9], topic_order=("a",)))])
def test_a_cut_that_does_not_go_on_from_the_one_before_is_a_contradiction(wrong: WireRecord) -> None:
    assembler = CutsAssembler(domain="d")
    read(assembler, key(ONE), delta(TWO))
    with pytest.raises(Contradiction, match=r"cut 3 of d\.cuts does not continue the recorded cut 2") as raised:
        read(assembler, wrong)
    assert "restored from a backup" in raised.value.remedy


@pytest.mark.parametrize("wrong", [key(cut(2, [3], [6])), delta(cut(2, [3], [6]))])
def test_replacement_cut_must_continue_the_previous_cut(wrong: WireRecord) -> None:
    assembler = CutsAssembler(domain="d")
    read(assembler, key(ONE), delta(TWO))
    with pytest.raises(Contradiction, match="cut 2 of"):
        read(assembler, wrong)


@pytest.mark.parametrize("late", [key(cut(4, [9], [10])), delta(cut(4, [9], [10]))])
def test_gap_in_cut_numbers_is_reported(late: WireRecord) -> None:
    assembler = CutsAssembler(domain="d")
    read(assembler, key(ONE), delta(TWO))
    with pytest.raises(EventsLost, match=r"d\.cuts goes from cut 2 to 4"):
        read(assembler, late)


def test_cuts_of_a_replaced_sequencer_are_ignored() -> None:
    second = replace(TWO, incarnation=2)
    assembler = CutsAssembler(domain="d")
    found = read(assembler, key(ONE), delta(TWO), key(second), delta(THREE), key(OTHER_TWO), key(cut(9, [0], [1])))
    same(found, [ONE, TWO, second])
    with pytest.raises(Contradiction, match="cut 1 of"):
        read(assembler, key(replace(ONE, incarnation=3)))


def test_delta_cuts_based_on_cuts_before_the_first_key_cut_are_skipped() -> None:
    assembler = CutsAssembler(domain="d")
    same(read(assembler, delta(ONE), delta(TWO), key(THREE), delta(OTHER_THREE), delta(TWO)), [THREE])


# --- triggers of several cuts -----------------------------------------------------------------------------------------


def trigger(first: int, *offsets: int) -> list[Cut]:
    """Returns the cuts between consecutive offsets."""
    bounds = enumerate(pairwise(offsets))
    return [replace(cut(first + at, [begin], [end]), earlier=at) for at, (begin, end) in bounds]


def published(cuts: Sequence[Cut]) -> list[WireRecord]:
    """Returns the records of a new process."""
    return list(map(CutEncoder().encode, cuts))


LARGE, NEXT = trigger(2, 4, 5, 6, 7, 8), trigger(6, 8, 9)


def test_a_replayed_trigger_is_dropped() -> None:
    assembler = CutsAssembler(domain="d")
    same(read(assembler, *published([ONE, *LARGE]), *published(LARGE[:2])), [ONE, *LARGE])
    assert [(one.cut, one.earlier) for one in assembler.trigger] == [(2, 0), (3, 1), (4, 2), (5, 3)]
    same(read(assembler, *published([*LARGE, *NEXT]), *published(LARGE)), NEXT)


@pytest.mark.parametrize("kept", [0, 2])
@pytest.mark.parametrize("incarnation", [1, 2])
def test_a_trigger_that_is_planned_again_revokes_its_later_cuts(kept: int, incarnation: int) -> None:
    assembler = CutsAssembler(domain="d")
    read(assembler, *published([ONE, *LARGE]))
    again = [
        replace(cut(2 + kept + at, [begin], [end]), incarnation=incarnation)
        for at, (begin, end) in enumerate([(4 + kept, 20), (20, 21)])
    ]
    first, second = published(again)
    same(read(assembler, first), again[:1])
    same(assembler.trigger, again[:1])
    same(read(assembler, second, *published(LARGE)), again[1:])


def test_the_next_cut_restores_a_trigger_that_a_stale_version_has_replaced() -> None:
    assembler = CutsAssembler(domain="d")
    read(assembler, *published([ONE, *LARGE]), key(OTHER_TWO))
    assert [len(cuts) for cuts in assembler.trigger_versions()] == [1, 4]
    same(read(assembler, delta(*NEXT)), [*LARGE, *NEXT])


def test_reading_that_started_in_a_stale_trigger_restarts() -> None:
    later = cut(9, [30], [31])
    same(read(CutsAssembler(domain="d"), *published(LARGE), key(later)), [*LARGE, later])


def test_offsets_are_stamped_up_to_the_cut_of_the_newest_batch() -> None:
    assert [stamped_offsets(LARGE, number)[A] for number in (0, 1, 2, 4, 5)] == [4, 4, 5, 7, 8]


def test_decoding_starts_at_a_key_cut_that_precedes_the_whole_newest_trigger() -> None:
    records = [key(ONE), key(LARGE[0]), delta(LARGE[1]), key(LARGE[2]), delta(LARGE[3])]
    assert [start_of_newest_trigger(list(map(headers, records)), cuts_before=count) for count in (0, 1)] == [1, 0]


# --- invalid records --------------------------------------------------------------------------------------------------


def test_no_key_cut_is_needed_after_a_cut_with_known_end_offsets() -> None:
    """A snapshot provides such a cut."""
    ends = TWO.ends.tolist()
    assembler = CutsAssembler(domain="d", after=cut(2, ends, ends))
    same(read(assembler, delta(ONE), delta(TWO)), [])
    same(read(assembler, delta(THREE)), [THREE])
    assert [one.cut for one in assembler.newest] == [3]


def test_abandoned_cut_left_by_retention_is_not_blamed_on_a_second_writer() -> None:
    ends = ONE.ends.tolist()
    assembler = CutsAssembler(domain="d", after=cut(1, ends, ends))
    read(assembler, key(cut(2, ends, [end + 100 for end in ends])))
    with pytest.raises(EventsLost, match="has a cut 2, but not the version that cut 3 continues"):
        read(assembler, delta(THREE))


def test_cut_that_does_not_continue_the_known_cut_is_refused() -> None:
    assembler = CutsAssembler(domain="d", after=cut(2, [5, 5], [5, 5]))
    with pytest.raises(Contradiction, match="cut 3 of"):
        read(assembler, delta(THREE))
    with pytest.raises(EventsLost, match="goes from cut 2 to 9"):
        read(assembler, key(cut(9, [0], [1])))


@pytest.mark.parametrize(
    ("changed", "says"),
    [
        ({"kind": b"stamps"}, "no header kind=cuts"),
        ({"kind": None}, "no header kind=cuts"),
        ({"version": b"3"}, "version b'3', but this release reads 1 and 2"),
        ({"version": b"2"}, "Cannot read a record on the cuts topic"),
        ({"cut": b"x"}, "cut headers are missing or malformed"),
        ({"earlier": b"x"}, "cut headers are missing or malformed"),
        ({"earlier": b"1"}, "earlier cuts in the trigger is out of range"),
        ({"cut": None}, "cut headers are missing or malformed"),
        ({"incarnation": None}, "cut headers are missing or malformed"),
        ({"cut": b"2"}, "its content is cut 1 of d"),
        ({"incarnation": b"2"}, "its content is cut 1 of d"),
    ],
)
def test_headers_that_are_not_those_of_cuts(changed: dict[str, bytes | None], says: str) -> None:
    record = key(ONE)
    given = {name: value for name, value in (headers(record) | changed).items() if value is not None}
    with pytest.raises(WireError, match=says):
        CutsAssembler(domain="d").add(record.value, given)


def test_another_domain_s_cut_and_no_value() -> None:
    record = key(ONE)
    with pytest.raises(WireError, match="cut 1 of d"):
        CutsAssembler(domain="e").add(record.value, headers(record))
    with pytest.raises(WireError, match="no value"):
        CutsAssembler(domain="d").add(None, headers(record))


def unpacked(record: WireRecord) -> tuple[list[object], bytes]:
    raw = bytes(pa.CompressedInputStream(pa.BufferReader(record.value), "zstd").read())
    length = int.from_bytes(raw[:4], "little")
    return json.loads(raw[4 : 4 + length]), raw[4 + length :]


def packed(head: object, planes: bytes) -> bytes:
    text = json.dumps(head).encode()
    return bytes(pa.compress(len(text).to_bytes(4, "little") + text + planes, codec="zstd", asbytes=True))


HEAD = ("domain", "incarnation", "cut", "check", "slices", "advances", "widths", "sources", "topics", "topic_order")
NOTHING_OF_THE_KIND: tuple[object, ...] = (None, -1, "x", 1 << 40, True, 1.0, [], {}, [[]])


@pytest.mark.parametrize(
    "wrong",
    [
        *({name: value} for name in HEAD[3:] for value in NOTHING_OF_THE_KIND),
        {"topics": ["ab"]},
        {"topics": [["a", "id-a"], ["b", "id-b"], ["c"]]},
        {"topics": [["a", ["id-a"]]]},
        {"topic_order": "ab"},
        {"topic_order": ["a", "a"]},
        {"topic_order": [1]},
        {"slices": 3},
        {"slices": 0},
    ],
)
@pytest.mark.parametrize("is_key", [True, False])
def test_a_head_that_no_encoder_writes(wrong: dict[str, object], is_key: bool) -> None:
    written = encode_cut(TWO, is_key=is_key)
    head, planes = unpacked(written)
    named = dict(zip(HEAD, head, strict=False))
    value: bytes = packed(list((named | wrong).values()), planes)
    if named | wrong == named:
        return
    assembler = CutsAssembler(domain="d")
    read(assembler, key(ONE))
    with pytest.raises((WireError, Contradiction)):
        assembler.add(value, headers(written))


def test_trailing_bytes_after_the_columns_are_refused() -> None:
    head, planes = unpacked(key(ONE))
    for value in (packed(head, planes + b"\0"), packed(head, planes[:-1])):
        with pytest.raises(WireError, match="size of the columns does not match the directory"):
            CutsAssembler(domain="d").add(value, headers(key(ONE)))


def test_a_bomb_is_not_unpacked(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("totalorder.sequencer.wire.stamps_codec.MAX_RAW_PART_BYTES", 1_000_000)
    record = key(ONE)
    head, _ = unpacked(record)
    for wrong, why in (
        ({"advances": 1_000_000}, "more than 1000000 bytes when decompressed"),
        ({}, "size of the columns does not match the directory"),
    ):
        value = packed(list((dict(zip(HEAD, head, strict=True)) | wrong).values()), bytes(2_000_000))
        with pytest.raises(WireError, match=why):
            CutsAssembler(domain="d").add(value, headers(record))


@pytest.mark.slow
@given(run=runs(), changes=st.lists(st.tuples(st.integers(0), st.integers(0, 255)), min_size=1, max_size=8))
def test_changed_bytes_never_raise_anything_else(run: list[Cut], changes: list[tuple[int, int]]) -> None:
    record = key(run[0])
    head, planes = unpacked(record)
    raw = bytearray(planes)
    for at, byte in changes:
        if raw:
            raw[at % len(raw)] = byte
    for value in (_changed(record.value, changes), packed(head, bytes(raw))):
        with contextlib.suppress(WireError):
            CutsAssembler(domain="d").add(value, headers(record))


def _changed(value: bytes, changes: list[tuple[int, int]]) -> bytes:
    raw = bytearray(value)
    for at, byte in changes:
        raw[at % len(raw)] = byte
    return bytes(raw)


def test_a_cut_with_too_many_slices_is_refused() -> None:
    encoder = CutEncoder()
    encoder.encode(cut(1, [0], [MAX_CUT_SLICES - 1], [[(0, 1)]] * (MAX_CUT_SLICES - 1)))
    with pytest.raises(LimitExceeded, match=f"has {MAX_CUT_SLICES + 1} slices, and the limit is {MAX_CUT_SLICES}"):
        encoder.encode(cut(1, [0], [MAX_CUT_SLICES], [[(0, 1)]] * MAX_CUT_SLICES))


@pytest.mark.slow
def test_the_largest_cut_fits(monkeypatch: pytest.MonkeyPatch) -> None:
    rng = np.random.default_rng(1)
    sources = tuple(Source(f"topic-{at // 10}", f"id-{at // 10}", at % 10) for at in range(100_000))
    slices = MAX_CUT_ADVANCES // 20
    place = np.sort(rng.integers(0, 100_000, (slices, 40)), axis=1)
    rows = [np.unique(row)[:20] for row in place]
    largest = Cut(
        domain="d",
        incarnation=1,
        cut=1,
        sources=sources,
        begins=rng.integers(0, 2**40, len(sources)),
        slice_start=np.cumsum([0, *map(len, rows)]),
        source_index=np.concatenate(rows),
        count=rng.integers(1, 1000, sum(map(len, rows))),
    )
    record = encode_cut(largest, is_key=True)
    assert len(record.value) < 8_000_000
    same(read(CutsAssembler(domain="d"), record), [largest])


@pytest.mark.slow
@settings(max_examples=20)
@given(partitions=st.sampled_from([4, 256]), seed=st.integers(0, 100))
def test_cuts_take_few_bytes(partitions: int, seed: int) -> None:
    """A batch of a few hundred events takes less than two bytes per advance, plus 200 bytes."""
    rng = np.random.default_rng(seed)
    sources = tuple(Source("topic", "7tqmyJG4TjCDl6Zpo8v2FA", at) for at in range(partitions))
    at, encoder, sizes, advances = rng.integers(0, 10**7, partitions), CutEncoder(), [], 0
    for number in range(1, KEY_EVERY + 1):
        looks = [np.unique(rng.integers(0, partitions, 15)).tolist() for _ in range(20)]
        begins = at.copy()
        for look in looks:
            at[look] += 1
        one = Cut.of(
            domain="shop",
            incarnation=1,
            cut=number,
            sources=sources,
            begins=begins.tolist(),
            ends=at.tolist(),
            looks=[[(place, 1) for place in look] for look in looks],
        )
        advances += len(one.source_index)
        sizes.append(len(encoder.encode(one).value))
    assert sum(sizes) < 2 * advances + 200 * len(sizes)
