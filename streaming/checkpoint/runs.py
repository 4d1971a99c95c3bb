"""Lets a driver take over a checkpoint that has no lock, although its predecessor may still run (docs/adr/0111).

Each run of the job writes only to its own folder, `runs/<name>/`. Names sort by age. A run takes these steps:

1. It writes `runs/<name>.started`, with a name that sorts after all that it has seen.
2. It copies the checkpoint of the newest run that has a file `<name>.ready`, and then writes its own such file.
3. Whenever it has logged a batch or saved the domain record, it *confirms* that no later run has started. Only then
   does it act on what it wrote.

A run writes before it lists, and its successor does too, so at least one of them sees the other. Either the run stops,
or the copy has its batch. In that case both give the batch the same stamps, and readers drop the duplicates. The store
only has to list every file whose write has finished.
"""

import re
import secrets
from collections.abc import Callable, Iterable, Iterator

from totalorder.errors import StateError
from totalorder.jobs.storage.files import CopyingStore, FileStore
from totalorder.streaming.checkpoint.directory import LOG_ENDS, QUERY, RECORD, SEED, newest_batch

RUNS = "runs"
_ENTRY = re.compile(r"(\d{10}-[0-9a-f]{8})(|\.started|\.ready)")
_STATE_FILE = re.compile(r"(.*)/(\d+)\.(zip|changelog)(\.crc)?")
"""A snapshot or a changelog of Spark's state store, or its checksum."""


class Replaced(StateError):
    """A later run has started, so this one must not write to Kafka again."""

    def __init__(self, successor: str) -> None:
        super().__init__(
            f"Another driver has taken over the checkpoint: {RUNS}/{successor} has started",
            remedy="Nothing is lost. Do not restart this driver while the other one runs, or it takes over in turn",
        )


class Run:
    """The `FileStore` of one run's folder."""

    def __init__(self, root: CopyingStore, name: str) -> None:
        self.root, self.name = root, name
        self.folder = f"{RUNS}/{name}"

    def read(self, name: str) -> str | None:
        return self.root.read(f"{self.folder}/{name}")

    def write(self, name: str, text: str) -> None:
        self.root.write(f"{self.folder}/{name}", text)

    def remove(self, name: str) -> None:
        self.root.remove(f"{self.folder}/{name}")

    def names(self, folder: str) -> list[str]:
        return self.root.names(f"{self.folder}/{folder}")


class OwnRun(Run):
    """The folder of this process's run. Saving the domain record raises Replaced if a successor may lack it."""

    def write(self, name: str, text: str) -> None:
        super().write(name, text)
        if name == RECORD:
            self.confirm()

    def confirm(self) -> None:
        """Raises Replaced if a later run has started. Otherwise every later run gets what this one has written."""
        newest = max(_names(self.root, ".started"), default="")
        if newest > self.name:
            raise Replaced(newest)
        if newest != self.name:
            raise StateError(
                f"Checkpoint file was deleted while the job was running: {self.folder}.started",
                remedy="Start the job again. If the whole checkpoint is lost, rebuild it with `totalorder recover`",
            )


def current(root: CopyingStore) -> CopyingStore | Run:
    """Returns the files of the newest complete checkpoint. They are in the root itself until a run has taken over."""
    ready = _names(root, ".ready")
    return Run(root, max(ready)) if ready else root


def has_runs(root: FileStore) -> bool:
    """Returns whether any run has started to take over the checkpoint."""
    return bool(_names(root, ".started"))


def path_of(store: FileStore, root: str) -> str:
    """Returns the location of a store's files, given that of the checkpoint's root."""
    return f"{root.rstrip('/')}/{store.folder}" if isinstance(store, Run) else root


def take_over(root: CopyingStore, fill: Callable[[FileStore, Run], None] | None = None) -> OwnRun:
    """Fences all earlier runs, and returns a new one with a copy of their checkpoint. Can raise Replaced.

    `fill` takes the place of `copy`.
    """
    number = max((int(name.partition("-")[0]) for name in _names(root, ".started")), default=0) + 1
    run = OwnRun(root, f"{number:010d}-{secrets.token_hex(4)}")
    root.write(f"{run.folder}.started", "")

    source = current(root)
    (fill or copy)(source, run)
    root.write(f"{run.folder}.ready", "")
    run.confirm()

    if isinstance(source, Run):  # It stays, so that its driver can finish a batch and report why it stops.
        _remove_before(source)
    return run


def _names(root: FileStore, suffix: str | None = None) -> set[str]:
    """Returns the names of the runs that have a file with this suffix, or by default any file or folder."""
    entries = filter(None, map(_ENTRY.fullmatch, root.names(RUNS)))
    return {entry[1] for entry in entries if suffix in (None, entry[2])}


def copy(source: FileStore, run: Run) -> None:
    """Copies what the next batch needs. The source may still change, so files are listed before those they rely on."""
    committed = newest_batch(source, "commits")
    # A batch is logged after the commit of the previous one, so no later batch has been confirmed.
    batches = {str(batch) for batch in range(committed - 1, committed + 2)}
    commits = [f"commits/{batch}" for batch in (committed - 1, committed) if batch >= 0]
    offsets = [f"offsets/{name}" for name in source.names(f"{QUERY}/offsets") if name in batches]

    if offsets or commits:
        query = f"{source.folder}/{QUERY}" if isinstance(source, Run) else QUERY
        state = _needed_state([f"state/{name}" for name in run.root.walk(f"{query}/state")], version=committed + 1)
        run.root.copy(query, f"{run.folder}/{QUERY}", ["metadata", *commits, *offsets, *state])

    for name in (*_seeds(source), LOG_ENDS, RECORD):
        if (text := source.read(name)) is not None:
            run.write(name, text)


def _needed_state(names: Iterable[str], version: int) -> Iterator[str]:
    """Yields the state files, without the snapshots and changelogs that loading this version does not read."""
    files = {name: _STATE_FILE.fullmatch(name) for name in names}
    snapshots: dict[str, int] = {}
    for file in filter(None, files.values()):
        if file[0].endswith(".zip") and int(file[2]) <= version:
            snapshots[file[1]] = max(int(file[2]), snapshots.get(file[1], 0))

    for name, parts in files.items():
        if parts is None or snapshots.get(parts[1], 0) <= int(parts[2]) <= version:
            yield name


def _seeds(store: FileStore) -> list[str]:
    return [name for name in store.names("") if name.startswith(f"{SEED}-")]


def _remove_before(kept: Run) -> None:
    """Removes the checkpoint in the root, and the runs before this one."""
    root = kept.root
    if root.read(RECORD) is not None:
        root.remove_folder(QUERY)
        for name in (*_seeds(root), LOG_ENDS, RECORD):
            root.remove(name)

    for name in sorted(name for name in _names(root) if name < kept.name):
        root.remove(f"{RUNS}/{name}.ready")
        root.remove_folder(f"{RUNS}/{name}")
        root.remove(f"{RUNS}/{name}.started")
