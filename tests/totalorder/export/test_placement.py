"""Hashing keys by column agrees with kafka-python's port of Java's partitioner."""

import random
from types import SimpleNamespace

import pytest
from kafka.partitioner import murmur2

from totalorder.export.records import Placement
from totalorder.kafka.producing.spans import Spans


@pytest.mark.parametrize("others", [[], [None, bytes(257), b"\xff" * 1_000]])
@pytest.mark.parametrize("longest", [0, 3, 4, 256])
def test_a_batch_is_placed_like_its_single_keys(longest, others):
    rng = random.Random(longest)
    keys = [make(size) for size in range(longest + 1) for make in (bytes, *[rng.randbytes] * 8)] + others
    rng.shuffle(keys)
    expected = [0 if key is None else (murmur2(key) & 0x7FFF_FFFF) % 997 for key in keys]
    batch = SimpleNamespace(headers=[(("h", key),) for key in keys])
    assert Placement("key", 997).of_batch(batch, Spans.of(keys)).tolist() == expected
    assert Placement("key", 997).of_batch(batch, Spans.of(keys[:3])).tolist() == expected[:3]
    assert Placement("header:h", 997).of_batch(batch, Spans.of(keys[::-1])).tolist() == expected
