"""Switches on invariant checks that scan a whole state. Tests and the simulation use them, and production does not.

Cheap invariants are ordinary `assert` statements and always run. The expensive ones run after a step, or after an input
to a state machine, if `due()` returns True. They raise an AssertionError that names the broken invariant. The checks
are next to the code that they cover: `check_step` and the `check_whole` methods.
"""

from collections.abc import Iterator
from contextlib import contextmanager

_each = _chances = 0


@contextmanager
def checking(each: int) -> Iterator[None]:
    """Within the block, makes every `each`-th call of `due` return True, or none if `each` is 0.

    Counting starts on entry, so a repeated run checks the same states. The setting applies to the whole process.
    """
    global _each, _chances
    former = _each, _chances
    _each, _chances = each, 0
    try:
        yield
    finally:
        _each, _chances = former


def due() -> bool:
    """Returns whether the current state should be checked now."""
    global _chances
    if not _each:
        return False
    _chances += 1
    return _chances % _each == 0
