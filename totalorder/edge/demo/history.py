"""The file in which a member of the demo or the benchmark records what it published and delivered."""

import json
from dataclasses import dataclass, field
from pathlib import Path
from typing import Literal, NamedTuple


class Entry(NamedTuple):
    """One publication or delivery.

    Attributes:
        label: The event's name, which is its value without padding.
        place: The event's place, as text that sorts in the group's order.
        time: The machine's monotonic clock at the start of `publish`, or at the delivery.
        late: Whether the delivery was tagged as late.
        redelivered: Whether the delivery was tagged as a possible repetition.
    """

    label: str
    place: str
    time: float = 0.0
    late: bool = False
    redelivered: bool = False


@dataclass
class History:
    """What one member published and delivered, in order, over all its restarts."""

    published: list[Entry] = field(default_factory=list)
    delivered: list[Entry] = field(default_factory=list)


class HistoryWriter:
    """Appends each entry with one system call, so a killed member loses none."""

    def __init__(self, path: Path) -> None:
        self._file = path.open("ab", buffering=0)

    def add(self, kind: Literal["published", "delivered"], entry: Entry) -> None:
        """Records a publication or a delivery."""
        self._file.write(json.dumps([kind, *entry]).encode() + b"\n")


class HistoryReader:
    """Follows a file that a member may still be writing."""

    def __init__(self, path: Path) -> None:
        self._path, self._offset, self._history = path, 0, History()
        path.touch()

    def read(self) -> History:
        """Returns the history so far."""
        with self._path.open("rb") as file:
            file.seek(self._offset)
            for line in file:
                if not line.endswith(b"\n"):
                    break
                self._offset += len(line)
                kind, *fields = json.loads(line)
                (self._history.published if kind == "published" else self._history.delivered).append(Entry(*fields))
        return self._history
