"""How a relay turns the batches of its Reader into chunks."""

import asyncio
from itertools import count
from types import SimpleNamespace

import pytest

from totalorder.relay.server import kafka
from totalorder.subscriber import Event
from totalorder.subscriber.batch import RowBatch


@pytest.mark.parametrize(("size", "is_lagging"), [(100, False), (1 << 20, True)])
def test_batches_that_end_at_the_limit_in_bytes_count_as_a_backlog(monkeypatch, size, is_lagging):
    async def poll_batch(*_, **__):
        return RowBatch((), [Event("a", "a", "id", 0, 0, None, bytes(size), (), 0, 1, 1, {}, None, 1)] * 4)

    async def third():
        start = SimpleNamespace(g=0)
        reader = SimpleNamespace(position=start, frontier=start, silent_s=0, poll_batch=poll_batch)
        chunks = kafka._chunks(reader, count(step=0.6).__next__)
        return [await anext(chunks) for _ in range(3)][-1]

    monkeypatch.setattr(kafka, "_entries_of", lambda _: [])
    assert asyncio.run(third()).lagging == is_lagging
