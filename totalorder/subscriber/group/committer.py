"""Commits a Subscriber's progress to a consumer group, in a thread of its own.

It commits only what a saved position says. A commit therefore never passes an unfinished event, and delivery neither
waits for the group nor does any work for it.
"""

import threading
import time
from collections.abc import Callable
from contextlib import closing, suppress

from totalorder.errors import Error, SettingsError
from totalorder.kafka import groups
from totalorder.sequencer.wire.position import SavedPosition
from totalorder.sequencer.wire.stamps import Source
from totalorder.subscriber.group.offsets import (
    Author,
    Offsets,
    committed,
    finished,
    foreign,
    highest,
    in_use,
    listed,
    metadata_of,
    of_other_ids,
)
from totalorder.subscriber.monitoring.reporter import LOG
from totalorder.subscriber.options import Options

COMMIT_S = 5.0
"""The interval between commits."""
WATCH_S = 1.0
"""The interval between checks for members."""
_REQUEST_S = 5.0
_CLOSE_S = 10.0
_WARN_S = 60.0


def commits_of(domain: str, id: str, offsets: Offsets) -> groups.Commits:  # noqa: A002
    """Return an id's commits of these offsets."""
    return {
        (at.topic, at.partition): groups.Committed(offset, metadata_of(domain, id, offset))
        for at, offset in offsets.items()
    }


class GroupCommitter:
    """After `start`, only its thread uses the fields, except for the events and `_commits_last`.

    Args:
        options: The Subscriber's options.
        saved: Returns the last position that this process has saved, or None if it must not commit.
        reached: The offsets that previous processes or the group had reached at the start. No commit is lower.
        on_commit: Called after each successful commit.
    """

    def __init__(
        self,
        options: Options,
        saved: Callable[[], SavedPosition | None],
        reached: Offsets,
        on_commit: Callable[[str], None],
    ) -> None:
        assert options.group_id is not None
        self._name = options.group_id
        self._domain = options.domain
        self._id = options.id
        self._servers = options.bootstrap_servers
        self._saved = saved
        self._on_commit = on_commit
        self._closing = threading.Event()
        self._cancelled = threading.Event()
        self._commits_last = False
        self._client = groups.GroupClient(
            options.bootstrap_servers, options.kafka or {}, timeout_s=_REQUEST_S, cancelled=self._cancelled
        )
        self._thread = threading.Thread(target=self._run, name=f"totalorder-group-{options.id}", daemon=True)

        self._reached = dict(reached)
        self._expected = dict(reached)
        """The foreign offsets that may be replaced without a warning: they were adopted, or reported already."""
        self._events: dict[Source, int] = {}
        """Offsets that are known to hold an event."""
        self._problem = ""
        self._warn_at = 0.0
        self._in_use: SettingsError | None = None
        """Set if the last commit left out partitions that another id commits."""

    def start(self) -> None:
        """Try one commit, so that every partition has an offset before any event is delivered. Start the thread.

        Raises SettingsError if another id has taken the group while this one started.
        """
        self._attempt(commits=True)
        if self._in_use is not None:
            raise self._in_use
        self._thread.start()

    def close(self, *, commits: bool) -> None:
        """End the thread, after a last commit if `commits` is set. It waits for at most ten seconds."""
        self._commits_last = commits
        if not commits:
            self._cancelled.set()
        self._closing.set()
        if self._thread.ident is None:
            self._client.close()
            return

        self._thread.join(_CLOSE_S)
        self._cancelled.set()
        if commits and self._thread.is_alive():
            LOG.warning("the last commit to consumer group %r timed out, so its offsets are too low", self._name)

    def _run(self) -> None:
        with closing(self._client):
            commit_at = time.monotonic() + COMMIT_S
            while not self._closing.wait(WATCH_S):
                if is_due := time.monotonic() >= commit_at:
                    commit_at = time.monotonic() + COMMIT_S
                self._attempt(commits=is_due)

            if self._commits_last:
                self._warn_at = 0.0
                self._attempt(commits=True)

    def _attempt(self, *, commits: bool) -> None:
        try:
            if self._client.has_members(self._name):
                self._report("a consumer has joined it, so both now handle the same events. Stop one of them")
            elif commits and (saved := self._saved()) is not None:
                self._commit(saved)
        except Error as error:
            self._report(f"{error}. Delivery continues, but the group's lag is too high")

    def _report(self, problem: str) -> None:
        if (problem != self._problem or time.monotonic() >= self._warn_at) and not self._cancelled.is_set():
            self._problem, self._warn_at = problem, time.monotonic() + _WARN_S
            LOG.warning("subscriber %r cannot commit to consumer group %r: %s", self._id, self._name, problem)

    def _commit(self, saved: SavedPosition) -> None:
        """Commit every partition, so that no offset expires and no consumer falls back to `auto.offset.reset`."""
        # 1. Offsets are committed by topic name, so those of a deleted topic must not reach its successor.
        reached = highest(self._reached, finished(saved))
        offsets = {at: reached.get(at, 0) for at in self._client.sources(set(saved.position.topics.values()))}
        if not offsets:
            return

        # 2. Markers matter only where no later event has passed them. A start does not wait for that search.
        is_last = self._closing.is_set()
        resting = {at: offset for at, offset in offsets.items() if is_last or offset == self._reached.get(at, 0)}
        if self._thread.is_alive():
            with suppress(Error):  # an offline partition must not stop the commit
                offsets |= self._after_markers(resting)
        self._reached = reached | offsets

        # 3. Kafka has no conditional commit, so the checks come right before it. Another id keeps its partitions.
        found = self._client.offsets(self._name)
        others = of_other_ids(found, {at.topic for at in offsets}, Author(self._domain, self._id))
        self._in_use = in_use(self._name, self._servers, others) if others else None
        offsets = {at: offset for at, offset in offsets.items() if (at.topic, at.partition) not in others}
        self._warn_of_foreign(found, offsets)

        # 4. Commit.
        if offsets:
            self._client.commit(self._name, commits_of(self._domain, self._id, offsets))
        self._expected = {}
        if self._in_use is not None:
            self._report(str(self._in_use))
            return

        self._on_commit(self._name)
        if self._problem:
            self._problem = ""
            LOG.info("subscriber %r commits to consumer group %r again", self._id, self._name)

    def _after_markers(self, offsets: Offsets) -> dict[Source, int]:
        """Advance offsets past transaction markers and aborted records, which would count as lag."""
        logs = self._client.logs([at for at, offset in offsets.items() if self._events.get(at) != offset])
        unread = {at: range(offsets[at], log.stop) for at, log in logs.items() if offsets[at] in log}
        found = self._client.first_events(unread)
        self._events |= {at: offset for at, offset in found.items() if offset in logs[at]}
        return found

    def _warn_of_foreign(self, commits: groups.Commits, offsets: Offsets) -> None:
        found = committed(foreign(commits, self._domain, self._id), offsets)
        moved = {at: offset for at, offset in found.items() if offset not in (offsets[at], self._expected.get(at))}
        if moved:
            self._expected |= moved
            LOG.warning(
                "subscriber %r overwrites offsets that another client has set in consumer group %r: %s. It continues "
                "from its own position. To move that, stop it and run `totalorder subscriptions reset`",
                *(self._id, self._name, listed({at: f"from {moved[at]} to {offsets[at]}" for at in moved})),
            )
