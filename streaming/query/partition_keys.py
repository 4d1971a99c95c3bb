"""Chooses keys that Spark's hash partitioner sends to different shuffle partitions, one for each writing task.

The keys 0 to K-1 would collide and leave cores idle. With four tasks, they use only two shuffle partitions.
"""

_SEED = 42  # The seed of Spark's hash partitioner.
_MASK = 0xFFFFFFFF


def partition_keys(partitions: int) -> tuple[int, ...]:
    """Returns the smallest non-negative integer that hashes to each of this many shuffle partitions."""
    found: dict[int, int] = {}
    key = 0
    while len(found) < partitions:
        found.setdefault(spark_hash(key) % partitions, key)
        key += 1
    return tuple(found[partition] for partition in range(partitions))


def spark_hash(value: int) -> int:
    """Spark SQL's `hash` of one 32-bit integer: Murmur3 (x86, 32 bits) of its four bytes, as a signed number."""
    k = _rotate(value * 0xCC9E2D51, 15) * 0x1B873593
    h = (_rotate(_SEED ^ (k & _MASK), 13) * 5 + 0xE6546B64) & _MASK
    h ^= 4
    h = ((h ^ (h >> 16)) * 0x85EBCA6B) & _MASK
    h = ((h ^ (h >> 13)) * 0xC2B2AE35) & _MASK
    h ^= h >> 16
    return h - (1 << 32) if h >> 31 else h


def _rotate(value: int, bits: int) -> int:
    value &= _MASK
    return ((value << bits) | (value >> (32 - bits))) & _MASK
