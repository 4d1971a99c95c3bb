"""Passes messages between the driver and the data source as small files in a temporary directory.

Spark runs the source in a separate process on the driver's machine and passes it nothing but options.
"""

import json
import os
import pickle
import selectors
import shutil
import tempfile
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

from totalorder.errors import StateError
from totalorder.streaming.checkpoint.domain_record import DomainRecord

_RECORD, _FIGURES, _CHANGED = "domain.json", "looks.json", "topics-changed"
_SEED, _LOGGED_END, _LIMIT = "seed", "logged-end.json", "limit"
_ALL_LIVE = "all-live"
READ, TALLIES, _TASKS = "read", "tallies", "tasks"
PERMIT_REQUEST, PERMIT = "permit-request", "permit"
WAIT_S = 0.5
"""How long `take` waits for a message."""
_PERMIT_WAITS = 600
"""The timeout counts waits, so that the time for which the process was frozen does not end it."""


class SourceMailbox:
    """A directory on the driver's machine that the driver and the source share.

    The driver writes the domain record whenever it changes. The source reports the end of the first trigger, its offset
    sampling statistics and any topic deletion that it detects.

    These attributes are flags. One side sets a flag by creating its file, and it stays set.

    Attributes:
        stop_requested: The driver is about to stop the query. The source plans no further batch, so Spark's triggers
            end at once.
        first_trigger_over: Spark has polled the source a second time, which means that the first trigger has finished.
        sampler_started: The source writes the slice log, so the driver need not.
        needs_permits: The checkpoint has no lock, so the driver has to permit each batch.
    """

    def __init__(self, folder: str) -> None:
        self.folder = Path(folder)
        self.stop_requested = self.folder / "stop"
        self.first_trigger_over = self.folder / "first-trigger-over"
        self.sampler_started = self.folder / "sampler-started"
        self.needs_permits = self.folder / "needs-permits"

    @classmethod
    def make(cls) -> "SourceMailbox":
        """Creates a new directory for a query that is about to start."""
        return cls(tempfile.mkdtemp(prefix="totalorder-query-"))

    def remove(self) -> None:
        """Removes the directory after the query has ended."""
        # Moving it first keeps the threads that use it from adding a file meanwhile.
        with suppress(OSError):
            shutil.rmtree(self.folder.rename(f"{self.folder}.removed"), ignore_errors=True)

    def give_record(self, record: DomainRecord) -> None:
        """Passes the record to the source. It must already be saved in the checkpoint."""
        self._write(_RECORD, record.encode())

    def _write(self, name: str, content: str | bytes) -> None:
        """Replaces a file atomically."""
        aside = self.folder / f"{name}.tmp"
        aside.write_bytes(content.encode() if isinstance(content, str) else content)
        aside.replace(self.folder / name)

    def version(self) -> tuple[int, int]:
        """Returns a value that changes whenever the driver writes the record."""
        found = os.stat(self.folder / _RECORD)
        return found.st_ino, found.st_mtime_ns

    def record(self) -> DomainRecord:
        """Returns the latest record from the driver. Raises StateError if it is damaged."""
        return DomainRecord.decode((self.folder / _RECORD).read_text(encoding="utf-8"), str(self.folder / _RECORD))

    def give_logged_end(self, text: str) -> None:
        """Passes on the result of `directory.logged_end`."""
        self._write(_LOGGED_END, text)

    def logged_end(self) -> dict[str, Any] | None:
        """Returns where the newest batch in Spark's log ended when the query started, or None if there was none."""
        found: dict[str, Any] | None = json.loads((self.folder / _LOGGED_END).read_text(encoding="utf-8"))
        return found

    def give_limit(self, events: int) -> None:
        """Sets the number of events that the next batches may take."""
        self._write(_LIMIT, str(events))

    def limit(self, default: int) -> int:
        """Returns the latest value of `give_limit`, or `default` before the first."""
        return self._number(_LIMIT, default)

    def _number(self, name: str, default: int) -> int:
        try:
            return int((self.folder / name).read_text(encoding="utf-8"))
        except FileNotFoundError:
            return default

    def give_awaited(self, *, is_awaited: bool) -> None:
        """Passes on whether a subscription by stamps exists."""
        if is_awaited:
            (self.folder / _ALL_LIVE).unlink(missing_ok=True)
        else:
            (self.folder / _ALL_LIVE).touch()

    @property
    def is_awaited(self) -> bool:
        """The latest value of `give_awaited`, or True before the first."""
        return not (self.folder / _ALL_LIVE).exists()

    def give_tasks(self, tasks: int) -> None:
        """Passes on how many tasks a stage should have."""
        self._write(_TASKS, str(tasks))

    def tasks(self) -> int:
        """Returns the latest value of `give_tasks`, or 1."""
        return self._number(_TASKS, 1)

    def put(self, name: str, message: tuple[int, list[bytes]]) -> None:
        """Sends a cut's number with a message of `read_on_executors` or `await_permit`."""
        self._write(name, pickle.dumps(message))
        with suppress(OSError):  # Nobody is waiting.
            bell = os.open(self.folder / f"{name}.bell", os.O_WRONLY | os.O_NONBLOCK)
            try:
                os.write(bell, b"!")
            finally:
                os.close(bell)

    def take(self, name: str) -> tuple[int, list[bytes]] | None:
        """Removes and returns the message that `put` sent last, or None if none comes within `WAIT_S`.

        It waits on a named pipe, because polling would keep an idle job busy.
        """
        path = self.folder / f"{name}.bell"
        with suppress(FileExistsError):
            os.mkfifo(path)
        with open(os.open(path, os.O_RDWR), "rb", buffering=0) as bell, selectors.DefaultSelector() as selector:
            selector.register(bell, selectors.EVENT_READ)
            if not (self.folder / name).exists():
                selector.select(WAIT_S)
        try:
            taken = (self.folder / name).replace(self.folder / f"{name}.taken")
        except FileNotFoundError:
            return None
        message: tuple[int, list[bytes]] = pickle.loads(taken.read_bytes())  # noqa: S301 (the directory is private)
        return message

    def read_on_executors(self, cut: int, plans: list[bytes]) -> list[bytes]:
        """Has the driver read the cuts up to `cut`. Returns their tallies as rows, or none after a failure.

        The driver's watchdog bounds the wait.
        """
        self.put(READ, (cut, plans))
        while self.folder.exists():
            if (response := self.take(TALLIES)) is not None and response[0] == cut:
                return response[1]
        return []

    def await_permit(self, cut: int) -> None:
        """Returns once the batch that Spark has just logged may run. Raises StateError if the driver refuses it."""
        if not self.needs_permits.exists():
            return
        self.put(PERMIT_REQUEST, (cut, []))
        objections = [b"the driver could not list the checkpoint in time"]
        for _ in range(_PERMIT_WAITS):
            if (response := self.take(PERMIT)) is not None and response[0] == cut:
                objections = response[1]
                break
        if objections:
            raise StateError(
                f"Cut {cut} may not run: {objections[0].decode()}",
                remedy="Check the checkpoint's storage. It is safe to restart",
            )

    def give_seed(self, seed: bytes) -> None:
        """Passes on the initial state that the first batch of a recovered checkpoint carries to the operator."""
        self._write(_SEED, seed)

    def seed(self) -> bytes | None:
        """Returns the initial state, if there is one."""
        return (self.folder / _SEED).read_bytes() if (self.folder / _SEED).exists() else None

    def report_topics_changed(self) -> None:
        """Makes the driver check the topics now instead of at its next poll. The source calls this."""
        (self.folder / _CHANGED).touch()

    def take_topics_changed(self) -> bool:
        """Returns whether the source has reported a topic change since the last call."""
        try:
            (self.folder / _CHANGED).unlink()
        except FileNotFoundError:
            return False
        return True

    def report_sampling(self, figures: Mapping[str, Any]) -> None:
        """Publishes the offset sampling statistics. The source calls this for each batch that it plans."""
        self._write(_FIGURES, json.dumps(figures))

    def looks(self) -> dict[str, Any]:
        """Returns the latest offset sampling statistics, or an empty dict if there are none yet."""
        try:
            found: dict[str, Any] = json.loads((self.folder / _FIGURES).read_text(encoding="utf-8"))
        except FileNotFoundError:
            return {}
        return found
