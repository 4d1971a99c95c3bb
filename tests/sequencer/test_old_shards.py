"""The stored states of several shards are merged only if they are complete and belong together."""

from dataclasses import replace

import pytest
from format_vectors import DOMAIN, KEPT, read

from totalorder.errors import StateError
from totalorder.sequencer.old_shards import merge
from totalorder.sequencer.snapshot import SnapshotAssembler, decode_mark
from totalorder.sequencer.state import decode_cold, decode_shard

STORED = read(KEPT / "0.2.0")
PARTS = {(one["shard"], one["part"]): bytes.fromhex(one["value"]) for one in STORED["state"]["vectors"]}
FIRST, SECOND = (decode_shard(PARTS[shard, "hot"], PARTS[shard, "cold"]) for shard in range(2))


def changed(shard, part, **fields):
    return shard._replace(state=replace(shard.state, **{part: replace(getattr(shard.state, part), **fields)}))


def topic_of(shard):
    return shard.state.cold.partition_of.index(shard.number)


def test_the_pending_entries_of_all_shards_are_kept():
    one, other = topic_of(FIRST), topic_of(SECOND)
    shards = [
        changed(shard, "hot", owed={own: frozenset({peer})}, rekey=frozenset({own}), opening=frozenset({own}))
        for shard, own, peer in ((FIRST, one, other), (SECOND, other, one))
    ]
    hot = merge(shards).hot
    assert (hot.owed, hot.rekey, hot.opening) == ({one: {other}, other: {one}}, {one, other}, {one, other})


@pytest.mark.parametrize(
    ("shards", "why"),
    [
        ([FIRST], "shard 0 of 1 has the state of shard 0 of 2"),
        ([FIRST, FIRST], "shard 1 of 2 has the state of shard 0 of 2"),
        ([FIRST, changed(SECOND, "hot", clocks=SECOND.state.hot.clocks + 1)], "shards disagree on clocks"),
        ([FIRST, changed(SECOND, "cold", subscriptions={})], "shards disagree on subscriptions"),
        ([FIRST, changed(SECOND, "hot", digests=FIRST.state.hot.digests)], "its digest in the wrong shard"),
        ([FIRST, changed(SECOND, "hot", rekey=frozenset({topic_of(FIRST)}))], "pending entries in the wrong shard"),
    ],
)
def test_shards_that_do_not_belong_together_are_refused(shards, why):
    with pytest.raises(ValueError, match=why):
        merge(shards)


def test_one_shard_is_not_taken_for_the_whole_state():
    with pytest.raises(StateError, match="only shard 0 of 2"):
        decode_cold(PARTS[0, "cold"])


@pytest.mark.parametrize("missing", range(2))
def test_a_snapshot_that_lacks_a_shard_is_refused(missing):
    records = [
        (bytes.fromhex(one["value"]), {name: text.encode() for name, text in one["headers"].items()})
        for one in STORED["snapshots"]["vectors"]
    ]
    assembler = SnapshotAssembler(mark=decode_mark(*records[-1], DOMAIN))
    assembler.add(*records[1 - missing])
    with pytest.raises(StateError, match=f"lacks the state of shard {missing}"):
        assembler.snapshot()
