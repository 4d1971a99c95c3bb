"""Single records get the same batches in a loop, by column, and from bodies that were encoded one at a time."""

import random

import numpy as np
import pytest

from totalorder.kafka.headers import encode_headers
from totalorder.kafka.producing import rows
from totalorder.kafka.producing.encoding import body_of, frame
from totalorder.kafka.producing.partitioning import partition_of
from totalorder.kafka.producing.spans import Spans


@pytest.mark.parametrize("few", [0, 1_000], ids=["by column", "in a loop"])
def test_rows_are_framed_like_their_bodies(few, monkeypatch):
    monkeypatch.setattr(rows, "_FEW_ROWS", few)
    rng = random.Random(1)

    def column(count, choices):
        return rng.choices(rng.sample(choices, rng.randint(1, len(choices))), k=count)

    for count in (1, 2, 9, 70) * 20:
        partitions, max_bytes = rng.choice((1, 3)), rng.choice((700, 1_000_000))
        wanted = column(count, [rows.ANY_PARTITION, 0, partitions - 1])
        keys, values = (column(count, [None, b"", rng.randbytes(5), rng.randbytes(300)]) for _ in "kv")
        headers = column(count, [(), (("a", None), ("b", b"c"))])
        times_ms = column(count, [1, 2_000, 1 << 41])

        placed = [
            number if number >= 0 else partitions - 1 if key is None else partition_of(key, partitions)
            for number, key in zip(wanted, keys, strict=True)
        ]
        bodies = Spans.of(list(map(body_of, keys, values, headers)))
        given = list(zip(wanted, keys, values, map(encode_headers, headers), times_ms, strict=True))
        expected = frame(np.array(placed), bodies, np.array(times_ms), max_bytes)
        assert rows.frame_rows(given, partitions, partitions - 1, max_bytes) == expected
