"""Kafka's murmur2 hash for a column of keys."""

from typing import Any

import numpy as np
import numpy.typing as npt

from totalorder.kafka.producing.spans import Spans

_SEED, _FACTOR = np.uint32(0x9747B28C), np.uint32(0x5BD1E995)
MAX_KEY_BYTES = 256
"""Every key is padded to the longest, so longer keys must be hashed singly."""


def murmur2_all(keys: Spans) -> npt.NDArray[np.uint32]:
    """Returns the hash of each key, as Java's producer computes it. There must be a key, and none may be null."""
    sizes = keys.sizes.astype(np.uint32)
    whole = sizes // 4
    width = int(whole.max()) + 1
    keys.copy_to(padded := bytearray(4 * width * len(keys)), np.arange(len(keys)) * 4 * width)
    words = np.frombuffer(padded, "<u4").reshape(len(keys), width)
    mixed: npt.NDArray[Any] = words * _FACTOR
    mixed = (mixed ^ mixed >> 24) * _FACTOR
    hashes: npt.NDArray[Any] = sizes ^ _SEED
    for column in range(width - 1):
        hashes = np.where(column < whole, hashes * _FACTOR ^ mixed[:, column], hashes)
    hashes = np.where(sizes % 4, (hashes ^ words[np.arange(len(keys)), whole]) * _FACTOR, hashes)
    hashes = (hashes ^ hashes >> 13) * _FACTOR
    return np.asarray(hashes ^ hashes >> 15, np.uint32)
