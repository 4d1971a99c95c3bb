"""`Cursor`: where a stream of transactions resumes. docs/reference/formats.md describes its text."""

import json
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Self

from totalorder.errors import SettingsError
from totalorder.subscriber.live_position import AnyPosition, newest_witness, parse_position, with_witness, witness_of
from totalorder.subscriber.witness import Witness

VERSION = 1


@dataclass(frozen=True, kw_only=True)
class Cursor:
    """The point after a delivered transaction or event. `str` gives a text that `Cursor.parse` reads.

    A position alone cannot describe that point, because the records of different transactions interleave.

    Attributes:
        position: The position before the oldest record that is still needed. Reading resumes there.
        marks: What was already delivered after `position`. Its content is internal.
    """

    position: AnyPosition
    marks: Mapping[str, int] = field(default_factory=dict)

    def __post_init__(self) -> None:
        if isinstance(self.position, AnyPosition):  # the marks reach beyond the position, so its own batch is too early
            object.__setattr__(self, "position", with_witness(self.position, newest_witness(self.position)))

    @classmethod
    def parse(cls, text: str) -> Self:
        """Parse the text form of a cursor.

        Args:
            text: The result of `str(cursor)`.

        Returns:
            The cursor.

        Raises:
            SettingsError: The text is not a cursor, or a later release wrote it.
        """
        try:
            fields = json.loads(text)
        except TypeError, ValueError, RecursionError:
            fields = None
        match fields:
            case {"v": int(version)} if version > VERSION:
                raise SettingsError(
                    f"Unsupported cursor: it has version {version}, but this release reads version {VERSION}",
                    remedy="Upgrade totalorder",
                )
            case {"v": 1, "position": str(at), "marks": dict(marks)} if all(type(n) is int for n in marks.values()):
                return cls(position=with_witness(parse_position(at), Witness.parse(fields.get("witness"))), marks=marks)
        raise SettingsError(f"Invalid cursor: {text!r:.400}", remedy="Use the whole text of a cursor")

    def __str__(self) -> str:
        fields = {"v": VERSION, "position": str(self.position), "marks": dict(sorted(self.marks.items()))}
        if (witness := witness_of(self.position)) is not None:
            fields["witness"] = str(witness)
        return json.dumps(fields, separators=(",", ":"))
