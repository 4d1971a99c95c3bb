"""The layout of a block's table."""

import numpy as np
import numpy.typing as npt

Ints = npt.NDArray[np.int64]
WIDTH = 9
OFFSET, TIMESTAMP, CRC, KEY_SIZE, VALUE_SIZE, KEY_AT, VALUE_AT, HEADERS_AT, END_AT = range(WIDTH)
"""The columns of a block. CRC is the crc32 of the value, or 0 for a null one, whose size is -1.

The last four are ascending indexes into the buffer. The headers are in Kafka's encoding, from their count to END_AT.
"""
ROW_BYTES = 8 * WIDTH
MANY = 32
"""From this many records on, a conversion by column is faster."""
