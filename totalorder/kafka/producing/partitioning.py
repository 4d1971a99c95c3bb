"""Gives keys the partitions that Java's producer gives them, singly or by column. Does no I/O."""

from typing import Any

import numpy as np
import numpy.typing as npt
from kafka.partitioner import murmur2

from totalorder.kafka.block import Ints
from totalorder.kafka.producing.spans import Spans

_SEED, _FACTOR = np.uint32(0x9747B28C), np.uint32(0x5BD1E995)
_MAX_KEY_BYTES = 256
"""Every key is padded to the longest, so longer keys must be hashed singly."""
_FEW_KEYS = 8


def partition_of(key: bytes, partitions: int) -> int:
    """Returns the partition of one key."""
    return int(murmur2(key) & 0x7FFF_FFFF) % partitions


def partitions_of(keys: Spans, partitions: int, *, keyless: int = 0) -> Ints:
    """Returns the partition of each key. A null key gets `keyless`."""
    found = np.full(len(keys), keyless, np.int64)
    if partitions == 1:
        return found
    is_single = keys.sizes > (_MAX_KEY_BYTES if len(keys) >= _FEW_KEYS else -1)
    found[is_single] = [partition_of(key, partitions) for key in keys[is_single].items()]
    if (is_short := (keys.sizes >= 0) & ~is_single).any():
        found[is_short] = (_murmur2_all(keys[is_short]) & 0x7FFF_FFFF) % partitions
    return found


def _murmur2_all(keys: Spans) -> npt.NDArray[np.uint32]:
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
