"""Witnesses, which distinguish two histories that use the same g, as after a restore from a backup (docs/adr/0059)."""

import re
from bisect import bisect_left
from typing import NamedTuple

WITNESS_FORM = r"[1-9a-f][0-9a-f]{0,15}\.(?:0|[1-9a-f][0-9a-f]{0,15})"
_FORM = re.compile(WITNESS_FORM)
_IN_BOOKMARK = re.compile(rf"_{WITNESS_FORM}(?=~|\Z)")
_KEPT = 4_096


class Witness(NamedTuple):
    """A stamped batch, by its last g and its time. A replay or a recovery keeps both, and another history does not."""

    g: int
    time_ms: int

    @classmethod
    def parse(cls, text: object) -> "Witness | None":
        """Return the witness with this text, or None for anything else."""
        if not isinstance(text, str) or _FORM.fullmatch(text) is None:
            return None
        g, time_ms = text.split(".")
        return cls(int(g, 16), int(time_ms, 16))

    def __str__(self) -> str:
        return f"{self.g:x}.{self.time_ms:x}"


def bookmark_of(text: str, witness: Witness | None) -> str:
    """Return the bookmark for the plain text of a position of either kind."""
    stamped, separator, live = text.partition("~")
    return text if witness is None else f"{stamped}_{witness}{separator}{live}"


def without_witness(bookmark: str) -> str:
    """Return the plain text of a bookmark's position."""
    return _IN_BOOKMARK.sub("", bookmark)


class Witnesses:
    """The recent batches that a reader has seen. One thread adds to it, and any thread may read it.

    Its positions refer to it, so that an event needs no work until its witness is requested.
    """

    def __init__(self) -> None:
        self._seen: list[Witness] = []
        self.first_g = 1
        """Positions before this g have no witness, because the reader started after them."""

    def add(self, witness: Witness | None) -> None:
        """Add a batch, unless one with its g is known."""
        if witness is None:
            return
        seen = self._seen
        at = bisect_left(seen, (witness.g,))
        if at == len(seen):
            seen.append(witness)
        elif seen[at].g != witness.g:
            self._seen = [*seen[:at], witness, *seen[at:]]

        if len(self._seen) > 2 * _KEPT:
            self._seen = self._seen[-_KEPT:]

    @property
    def newest(self) -> Witness | None:
        """The last batch, if there is one."""
        return self._seen[-1] if self._seen else None

    def at(self, g: int) -> Witness | None:
        """Return the first known batch that reaches `g`, or else the newest."""
        seen = self._seen
        if not seen or not g or g < self.first_g:
            return None
        return seen[min(bisect_left(seen, (g,)), len(seen) - 1)]
