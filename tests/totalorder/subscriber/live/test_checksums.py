"""Stored live positions hold these checksums, so computing them by column must change none."""

import random

import numpy as np
import pytest
from harness.native import interpreted

from totalorder.sequencer.wire.loops import kernel
from totalorder.subscriber.live_position import fold, fold_all


@pytest.mark.parametrize("count", [1, 3_000])
@pytest.mark.parametrize("build", [kernel, interpreted(kernel)], ids=["compiled", "python"])
def test_a_run_has_the_checksums_of_its_single_events(monkeypatch, build, count):
    monkeypatch.setattr("totalorder.subscriber.live_position.kernel", build)
    rng = random.Random(count)
    events = [[rng.getrandbits(bits) for bits in (64, 31, 62, 32)] for _ in range(count)]
    start = checksum = fold(0, *events[0])
    expected = [checksum := fold(checksum, *event) for event in events]
    columns = np.array([(fold(0, topic, partition, 0, 0), offset, crc) for topic, partition, offset, crc in events]).T
    assert fold_all(start, *columns).tolist() == expected
