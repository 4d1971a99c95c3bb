"""Calls each function of the decoder's kernel in both builds, with damaged input in buffers of its exact size."""

import numpy as np
from builders.record_batches import SAMPLES, batch, resealed
from harness.native import interpreted

from totalorder.kafka.block import HEADERS_AT, WIDTH
from totalorder.kafka.decoding import kernel, layout

_RECORDS = [(0, number, b"%d" % number, b"ab" * number**3, [("h", b"x")] * (number % 3)) for number in range(7)]
_SAMPLES = (*SAMPLES, *(batch(20, _RECORDS[-count:], compression=codec) for codec in (0, 3) for count in (1, 2, 4, 7)))
_EXTREMES = (b"\0", b"\1", b"\x0f", b"\x7f", b"\x80", b"\xf0", b"\xff", b"\xff" * 4, b"\xfe" + b"\xff" * 8 + b"\1")


def compare_builds(rng):
    """Returns the number of records that were decoded."""
    content = b"".join(_damaged(rng.choice(_SAMPLES), rng) for _ in range(rng.choice((1, 1, 2, 3))))
    parts = [(0, len(content), rng.choice((0, 0, 8, 22)))]
    capacity = rng.choice((4_000, rng.randint(1, 1_000)))
    span = sorted(rng.choices(range(len(content) + 1), k=2))

    compiled, plain = (_outcome(build, content, parts, capacity, span) for build in (kernel, interpreted(kernel)))
    assert compiled == plain
    return len(compiled["rows"])


def _damaged(sample, rng):
    content = bytearray(sample)
    for _ in range(rng.choice((0, 1, 1, 1, 2, 4))):
        at = rng.randrange(1 + rng.choice((len(content), min(len(content), 90))))
        new = rng.choice((rng.choice(_EXTREMES), rng.randbytes(1), b""))
        content[at : at + rng.choice((len(new), len(new), len(new), 1, len(content)))] = new
    return resealed(content) if rng.random() < 0.9 else bytes(content)


def _exact(content):
    """A bytes object has a header before its content and a zero after it, which would hide a stray access."""
    return memoryview(np.frombuffer(content, np.uint8).copy())


def _outcome(build, content, parts, capacity, span):
    data, name = _exact(content), _exact(b"h")
    batches = np.zeros((len(data) // layout.MIN_BATCH_BYTES + 1, layout.BATCH_WIDTH), np.int64)
    count, records, kinds = build.scan(data, parts, batches)
    batches = batches[:count].copy()

    unchecked = np.array([span, [span[1], len(data)]])
    build.find_header(data, unchecked, name)
    outcome = {"scan": (records, kinds, batches.tolist()), "unchecked": unchecked.tolist()}
    outcome["varint"] = build.varint(data, span[1], len(data))

    out, moved = _exact(bytes(capacity)), batches.copy()
    if (size := build.inflate(data, moved, out)) >= 0:
        data, batches = _exact(out[:size]), moved

    rows = np.zeros((min(records, len(data) // layout.MIN_RECORD_BYTES), WIDTH), np.int64)
    results = np.zeros((1, layout.RESULT_WIDTH), np.int64)
    build.index(data, parts, batches, rows, results, capacity % 2 == 0)
    last, begin, end, *_ = result = results[0].tolist()

    headers = rows[:last, HEADERS_AT:].copy()
    build.find_header(_exact(data[begin:end]), headers, name)
    return outcome | {"data": bytes(data), "result": result, "rows": rows[:last].tolist(), "headers": headers.tolist()}
