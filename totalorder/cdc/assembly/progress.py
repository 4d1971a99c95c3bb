"""How far a connector's records are delivered: its marks in the cursor (docs/reference/formats.md)."""

from zlib import crc32

from totalorder.cdc.assembly.backlog import Backlog
from totalorder.cdc.assembly.pending import Pending

ANY_TIME = 1
"""The mark `awaits` of a new id, for which a snapshot of any age will do."""


class ConnectorProgress:
    """Reads and writes the marks of one connector. Index it with a mark's name; a missing one is 0.

    Attributes:
        done: The LSN of the last commit that was delivered or merged into a snapshot.
        ended: The LSN of the last commit whose END has arrived.
        ended_ms: The timestamp of that END.
        newest_ms: The latest time of those commits by the source's clock, or 0 if it is unknown.
        awaited_ms: Unless it is 0, nothing is delivered before a snapshot that started at or after this time.
        started_ms: When the last delivered snapshot with data started.
        since_ms: Records with an earlier timestamp are replaced by a snapshot, and may have another cluster's LSNs.
        runs: The timestamp of the first streamed row of each run of the connector.
    """

    def __init__(self, prefix: str, backlog: Backlog) -> None:
        self._prefix, self._backlog = prefix, backlog
        self._keys = tuple(f"{name}/{prefix}" for name in ("commit", "committed", "sent"))
        self.done = self.ended = self["commit"]
        self._committed_ms = self.newest_ms = self["committed"]
        self._sent_ms = self.ended_ms = self["sent"]
        self.awaited_ms, self.started_ms = self["awaits"], self["started"]
        self.since_ms = self.awaited_ms or self["since"]
        self.runs: dict[bytes | None, int] = {}

    def __getitem__(self, name: str) -> int:
        return self._backlog.marks.get(f"{name}/{self._prefix}", 0)

    def __setitem__(self, name: str, value: int) -> None:
        self._backlog.mark(f"{name}/{self._prefix}", value)

    def passed(self, entry: Pending) -> None:
        """Note that a transaction has left the queue. The marks include it after `save`."""
        self.done, self._sent_ms = entry.commit, entry.ended_ms
        self._committed_ms = max(self._committed_ms, entry.commit_ms)

    def save(self) -> None:
        """Mark the passed transactions as delivered."""
        backlog, (commit, committed, sent) = self._backlog, self._keys
        backlog.marks = {**backlog.marks, commit: self.done, committed: self._committed_ms, sent: self._sent_ms}

    def restart(self, since_ms: int) -> None:
        """Forget all LSNs, and accept only the records from this time on."""
        self.done = self.ended = self._committed_ms = self.newest_ms = 0
        self.since_ms = self["since"] = since_ms
        self._sent_ms = self.ended_ms
        self.save()

    def await_snapshot(self, since_ms: int) -> None:
        """Set `awaited_ms`."""
        self.awaited_ms = self["awaits"] = since_ms

    def loaded(self, since_ms: int, lsn: int | None) -> None:
        """Mark a snapshot with data as delivered. It started at `since_ms`, and its rows have this LSN."""
        self.started_ms = self["started"] = max(since_ms, self.awaited_ms)
        self["scan"] = lsn or 0
        self.await_snapshot(0)

    def streams(self, run: bytes | None, sent_ms: int) -> None:
        """Note the first streamed row of a run."""
        self.runs[run] = sent_ms
        if run is not None and crc32(run) != self["run"] and sent_ms > self["streamed"]:
            self["run"], self["streamed"] = crc32(run), sent_ms

    def has_streamed(self, run: bytes | None, before_ms: int) -> bool:
        """Return whether a run of the connector is known to have streamed a row before this time."""
        if run is None:
            return False
        return self.runs.get(run, before_ms) < before_ms or (crc32(run) == self["run"] and self["streamed"] < before_ms)
