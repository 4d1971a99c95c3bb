"""Pastry ids: 128-bit numbers on a circle. They name relays and the keys of trees."""

import hashlib

ID_BITS = 128
ID_SPACE = 1 << ID_BITS


def hash_id(*parts: str) -> int:
    """Returns the id that a sequence of names hashes to."""
    digest = hashlib.sha256()
    for part in parts:
        data = part.encode()
        digest.update(len(data).to_bytes(4, "big") + data)
    return int.from_bytes(digest.digest()[: ID_BITS // 8], "big")


def format_id(number: int) -> str:
    """Returns an id as 32 hexadecimal digits."""
    return f"{number:032x}"


def remoteness(node: int, key: int) -> int:
    """Ranks nodes by their distance from a key on the circle. The node with the least value is the key's root.

    The value is twice the distance, plus one for a node before the key, so two nodes never tie.
    """
    after = (node - key) % ID_SPACE
    return min(2 * after, 2 * (ID_SPACE - after) + 1)


def shared_digits(first: int, second: int, digit_bits: int) -> int:
    """Returns how many leading digits of `digit_bits` bits two ids have in common."""
    return (ID_BITS - (first ^ second).bit_length()) // digit_bits
