"""The exponential backoff of all retries."""

_MAX_DOUBLINGS = 64
"""Keeps the power from overflowing."""


def backoff_s(failures: int, first_s: float, most_s: float) -> float:
    """Returns the pause after this many failures in a row. It starts at `first_s`, and doubles up to `most_s`."""
    return min(most_s, first_s * 2.0 ** min(failures - 1, _MAX_DOUBLINGS))
