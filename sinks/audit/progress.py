"""Stores how far the incremental audits have come, and where retention has cut the tables, in the folder `_audit`.

`progress.json` is replaced atomically. It names one baseline file for each checkpoint, and those never change.
"""

import json
import uuid
from collections.abc import Mapping
from dataclasses import asdict, dataclass, field
from typing import TYPE_CHECKING

from totalorder.errors import StateError
from totalorder.jobs.storage.files import FileStore
from totalorder.sinks.audit.window import WHOLE, Boundary, Window, baseline_of

if TYPE_CHECKING:
    import pyarrow as pa

FOLDER = "_audit"
VERSION = 1
_PROGRESS = f"{FOLDER}/progress.json"
_BASELINE = "baseline-"


@dataclass(frozen=True, kw_only=True)
class Checkpoint:
    """A boundary up to which all audits have passed, with the name of its baseline file."""

    at: Boundary
    file: str


@dataclass(frozen=True, kw_only=True)
class AuditProgress:
    """The state that one incremental audit leaves for the next."""

    audits: tuple[str, ...] = ()
    """The audits that the checkpoints have passed."""
    commits: Mapping[str, tuple[int, str]] = field(default_factory=dict)
    """The version and checksum of the last commit of each table that the checkpoints account for."""
    checkpoints: tuple[Checkpoint, ...] = ()
    """The checkpoints after the floor, oldest first."""
    floor: Checkpoint | None = None
    """The boundary up to which retention deletes rows."""
    unproven_g: int | None = None
    """The lowest position of the deliveries that have arrived since the audits last passed."""


class ProgressFiles:
    """Reads and writes the progress. A writer must hold the audit lock. Reading raises StateError for a bad file."""

    def __init__(self, files: FileStore) -> None:
        self._files = files

    def read(self) -> AuditProgress:
        """Returns the stored progress, or an empty one."""
        try:
            text = self._files.read(_PROGRESS)
            if text is None:
                return AuditProgress()
            stored = json.loads(text)
            if stored["version"] != VERSION:
                raise StateError(
                    f"Unsupported format: {_PROGRESS} has version {stored['version']}, and not {VERSION}",
                    remedy="Use the release that wrote it, or a later one",
                )
            checkpoints = [
                one and Checkpoint(at=Boundary(**one["at"]), file=one["file"])
                for one in (stored["floor"], *stored["checkpoints"])
            ]
            return AuditProgress(
                audits=tuple(stored["audits"]),
                commits={name: (version, checksum) for name, (version, checksum) in stored["commits"].items()},
                checkpoints=tuple(checkpoints[1:]),
                floor=checkpoints[0],
                unproven_g=stored["unproven_g"],
            )
        except (ValueError, KeyError, TypeError, AttributeError, OSError) as error:
            raise _unreadable(_PROGRESS, error) from error

    def write(self, progress: AuditProgress) -> None:
        """Replaces the progress, and removes the baselines that it does not name."""
        self._files.write(_PROGRESS, json.dumps({"version": VERSION} | asdict(progress)))
        named = {one.file for one in (progress.floor, *progress.checkpoints) if one is not None}
        for name in self._files.names(FOLDER):
            if name.startswith(_BASELINE) and name not in named:
                self._files.remove(f"{FOLDER}/{name}")

    def add(self, at: Boundary, baseline: "pa.Table") -> Checkpoint:
        """Stores a baseline. It counts once a progress that names it is written."""
        file = f"{_BASELINE}{at.batch}-{uuid.uuid4().hex[:12]}.json"
        rows = [{name: value for name, value in row.items() if value is not None} for row in baseline.to_pylist()]
        self._files.write(f"{FOLDER}/{file}", json.dumps(rows, separators=(",", ":")))
        return Checkpoint(at=at, file=file)

    def window(self, after: Checkpoint | None, until: Boundary | None = None) -> Window:
        """Returns the window that starts at a checkpoint, or for None at the start of the tables."""
        if after is None:
            return WHOLE if until is None else Window(until=until)
        name = f"{FOLDER}/{after.file}"
        try:
            if (text := self._files.read(name)) is None:
                raise FileNotFoundError("it does not exist")
            return Window(after=after.at, until=until, facts=baseline_of(json.loads(text)))
        except (ValueError, TypeError, AttributeError, OSError) as error:
            raise _unreadable(name, error) from error

    def retained(self) -> Window:
        """Returns the window of everything that retention has kept."""
        return self.window(self.read().floor)


def _unreadable(name: str, error: Exception) -> StateError:
    return StateError(
        f"Cannot read the audit state: {name} under the tables' root: {error}",
        remedy=f"Restore the folder {FOLDER} from a backup. If --delete-before has never run, delete it instead",
    )
