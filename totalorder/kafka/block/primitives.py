"""The loops over a block's table, with NumPy. The compiled `records` uses those of primitives.pxd instead."""

import numpy as np

from totalorder.kafka.block.columns import END_AT, KEY_AT, Ints


def cell(table: Ints, row: int, column: int) -> int:
    """Returns one number."""
    return table.item(row, column)


def payload(table: Ints) -> int:
    """Returns the bytes of all records."""
    return int((table[:, END_AT] - table[:, KEY_AT]).sum())


def pieces(table: Ints, data: bytes, starts: int, sizes: int) -> list[bytes | None]:
    """Returns the bytes that two columns locate, or None where the size is negative."""
    spans = zip(table[:, starts].tolist(), table[:, sizes].tolist(), strict=True)
    return [None if size < 0 else data[at : at + size] for at, size in spans]


def join(tables: list[Ints], buffers: list[bytes], out: Ints) -> bytes:
    """Writes the rows of tables in log order to `out`, and returns the buffer that they then point into."""
    np.concatenate(tables, out=out)
    counts = np.array([len(table) for table in tables])
    stops = counts.cumsum()
    begins, ends = out[stops - counts, KEY_AT], out[stops - 1, END_AT]
    out[:, KEY_AT:] += ((ends - begins).cumsum() - ends).repeat(counts)[:, None]

    spans = zip(buffers, begins.tolist(), ends.tolist(), strict=True)
    return b"".join([memoryview(data)[begin:end] for data, begin, end in spans])
