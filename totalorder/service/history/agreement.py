"""One worker's decisions about its service's history. It uses no clock and no I/O, and is not thread-safe.

1. An event that another replica has applied is committed only with the same sum.
2. Any other event is committed only by the leading release. The sums are compared afterwards, so nobody waits.
3. If sums differ, the replicas vote. One that has committed a losing sum *differs*, and stops. Its records then count
   for nothing.
4. A failure that may have a local cause is committed only if all running replicas have it too.

A worker passes every record to `note`. The active one also calls `admit`, `verify` and `note_commit` for each
transaction, and publishes the results of `next_status`.
"""

import math
from collections import deque
from collections.abc import Callable, Collection, Iterator, Sequence
from dataclasses import replace
from typing import Any, NamedTuple

from totalorder.service.history.disputes import COPIED_MS, Disputes, Loss
from totalorder.service.history.leadership import Leadership
from totalorder.service.history.records import (
    MAX_RUN_EVENTS,
    Dispute,
    Entry,
    Failure,
    Lead,
    Origin,
    Proposal,
    Seal,
    State,
    Status,
    Topics,
    Trust,
    Verdict,
    View,
    Vote,
)
from totalorder.service.history.sums import Run, Trail, encoded

INTERVAL_S = 0.25
"""How often a busy replica publishes its sums, unless another release waits for them."""
HEARTBEAT_S = 2.0
"""How often a replica that does not serve repeats its status, for the commands."""
DOUBT_S = 2.0
"""How long a replica waits for the others to fail at an event too."""
MAX_EVENTS = 400_000
"""Of the other replicas' sums in memory, which take about 40 MB. Later ones are read again when they are needed."""
_KEPT_EVENTS = 50_000
_MAX_UNPUBLISHED_RUNS = 10_000
_MAX_VERDICTS = 100


class Mismatch(NamedTuple):
    """Another replica has recorded another result for an event, with this release."""

    label: str
    replica: str
    release: str


class Agreement:
    """`handles` are the topics of this release, and `label_of` names the event with a key, if it can.

    Attributes:
        statuses: The last status of each replica, including this one.
        losers: The replicas that differ.
        loss: Why this replica differs, if it does. Safe in any thread.
        offset: The offset after the last record.
        skipped: The offset of the first run for which there was no room, if there is one.
        state: What the applier reports of itself.
        topics: The topics that the database has in force.
    """

    def __init__(
        self, replica: str, release: str, handles: Collection[str], view: View, label_of: Callable[[int], str]
    ) -> None:
        self._replica = replica
        self._release = release
        self._handles = tuple(sorted(handles))
        self._label_of = label_of

        self._topic_id = view.topic_id
        self.offset = view.offset
        self.statuses = {status.replica: status for status in view.statuses}
        self.leadership = Leadership(release, max((each.lead for each in view.statuses), default=Lead()), view.settled)
        self._disputes = Disputes(view.disputes, view.excluded)
        self._verdicts = deque(view.verdicts, _MAX_VERDICTS)
        self._seals = dict(view.seals)

        self._trails: dict[str, Trail] = {}
        self._own = Trail(_KEPT_EVENTS)
        self._runs_offset = view.runs_offset
        self.skipped: int | None = None
        self._forgotten: dict[int, int] = {}
        """The offset of each stored run that `forget_runs` has dropped. The sums before one may be lost."""

        self._turn = ""
        """It tells this worker's records from those of the replica's other workers. It is empty in a standby."""
        self._origin: Origin | None = None
        self.topics = Topics(handled=())
        self.state: State = "serving"
        self._last_key: int | None = None
        self._has_applied = False
        self._is_caught_up = False
        self._is_committing = False
        """Whether a transaction with new results is between its verification and its end."""
        self._proposal: Proposal | None = None
        self._mismatch_at: int | None = None
        """An event before which the next transaction ends, so that those with equal results can commit."""
        self._doubt: Failure | None = None
        self._doubt_at = 0.0
        self._absent: set[str] = set()
        """The replicas that a doubt has waited for without success, and that have not caught up since."""

        self._unpublished: deque[Run] = deque(maxlen=_MAX_UNPUBLISHED_RUNS)
        self._unpublished_disputes = set(self._disputes.by_event)  # the view may have votes that were never published
        self._published: dict[str, Any] = {}
        self._published_at = -math.inf
        self.losers: dict[str, Loss] = {}
        self.loss: Loss | None = None
        self._count_votes()

    def view(self) -> View:
        """Return what the database should keep, so that the next worker need not read the whole history."""
        return View(
            topic_id=self._topic_id,
            offset=self.offset,
            runs_offset=self._runs_offset,
            statuses=tuple(self.statuses.values()),
            settled=self.leadership.settled,
            disputes=tuple(self._disputes.by_event.values()),
            excluded=frozenset(self._disputes.excluded),
            verdicts=tuple(self._verdicts),
            seals=tuple(self._seals.items()),
        )

    @property
    def origin(self) -> Origin | None:
        """The service's origin, if the history has one."""
        origins = (status.origin for status in self.statuses.values())
        return min(origins, key=lambda origin: (origin.at_ms, origin.by), default=None)

    def is_disputed(self) -> bool:
        """Return whether this replica differs, or disagrees about its next event. Safe in any thread."""
        proposal = self._proposal
        return self.loss is not None or (proposal is not None and not proposal.is_void)

    def others(self) -> list[Status]:
        """Return the other replicas, without those that differ."""
        return [each for name, each in self.statuses.items() if name != self._replica and name not in self.losers]

    def _counting(self) -> Iterator[tuple[str, Trail]]:
        return ((name, trail) for name, trail in self._trails.items() if name not in self.losers)

    # --- reading the history ------------------------------------------------------------------------------------------

    def note(self, entry: Entry, offset: int, now_s: float) -> None:
        """Note a record. Of one that was noted before, only the run counts."""
        if offset >= self.offset:
            self.offset = offset + 1
            self._note_new(entry, offset, now_s)
        if isinstance(entry, Status) and entry.run is not None and offset >= self._seals.get(entry.site, 0):
            self._note_run(entry.replica, Run.decoded(entry.run, offset))
        self._count_votes()

    def _note_new(self, entry: Entry, offset: int, now_s: float) -> None:
        match entry:
            case Status():
                self._note_status(entry, now_s)
            case Verdict():
                self._verdicts.append(entry.failure)
            case Trust() if entry.replica == self._replica and self._turn:
                self._win_disputes()
            case Seal():
                self._seals[entry.site] = offset
                sealed = [name for name, status in self.statuses.items() if status.site == entry.site]
                self._disputes.forget(sealed)
                for name in sealed:
                    del self.statuses[name]
                    self._trails.pop(name, None)
                self._published = {}

    def _note_status(self, status: Status, now_s: float) -> None:
        self.statuses[status.replica] = status.model_copy(update={"run": None, "disputes": ()})
        self.leadership.note(status.lead, now_s)
        for dispute in status.disputes:
            self._disputes.merge(dispute)

        if status.replica == self._replica:
            is_own = status.turn == self._turn
            self.leadership.confirm(status.lead if is_own else None, now_s)
            if not is_own:
                self._published = {}  # a fenced worker has written it late

    def _note_run(self, replica: str, run: Run) -> None:
        if replica == self._replica:
            return
        keys = run.keys.tolist()
        if (event := self._own.first_difference(run, keys)) is not None:
            self._note_difference(event, replica, run)
        if self._last_key in keys:
            self._absent.discard(replica)

        is_passed = not keys or keys[-1] in self._own.runs  # without digests, a run has only verdicts
        if (
            self.skipped is None
            and not is_passed
            and sum(it.ahead_events for it in self._trails.values()) >= MAX_EVENTS
        ):
            self.skipped = run.offset
        if self.skipped is None or is_passed:
            trail = self._trails.setdefault(replica, Trail(_KEPT_EVENTS))
            offset = trail.add(run)
            if is_passed:
                trail.pass_before(offset + 1)

    def resume(self, topic_id: str, end: int) -> int:
        """Return the offset from which to read the topic after a new connection. A backup may be from another one."""
        if topic_id != self._topic_id or self.offset > end:
            self._topic_id = topic_id
            self.offset = self._runs_offset = 0
            self._seals.clear()
            self._trails.clear()
            self._forgotten.clear()
        self.skipped = None
        return self.forget_runs()

    def forget_runs(self) -> int:
        """Make room for the runs that were skipped, and return the offset from which to note them again."""
        offset = self._runs_offset if self.skipped is None else self.skipped
        for _, trail in self._counting():
            self._forgotten |= {key: run.offset for key, run in trail.runs.items() if run.is_stored}
        self._trails.clear()
        self.skipped = None
        self.leadership.read_at = -math.inf
        return offset

    # --- disputes -----------------------------------------------------------------------------------------------------

    def _note_difference(self, event: int, replica: str, run: Run) -> None:
        if not self._disputes.separates(self._replica, replica):
            self._publish_votes(
                event, {replica: run.vote_on(event), self._replica: self._own.runs[event].vote_on(event)}
            )

    def _publish_votes(self, event: int, votes: dict[str, Vote], trusted: tuple[int, str] = (0, "")) -> None:
        if self._disputes.merge(Dispute(event=event, label=self._label_of(event), votes=votes, trusted=trusted)):
            self._unpublished_disputes.add(event)

    def _win_disputes(self) -> None:
        """Only the trusted replica acts on a Trust, because its readers may know different disputes at that moment."""
        disputes = self._disputes.by_event
        events = [event for event, dispute in disputes.items() if self._replica in dispute.votes]
        if self._proposal is not None:
            events.append(self._proposal.event)
        for event in events:
            number = disputes[event].trusted[0] if event in disputes else 0
            self._publish_votes(event, {}, (number + 1, self._replica))

    def _count_votes(self) -> None:
        for event, dispute in list(self._disputes.by_event.items()):
            trails = {**self._trails, self._replica: self._own}
            voters = [name for name, trail in trails.items() if event in trail.runs and name not in dispute.votes]
            if voters:
                self._publish_votes(event, {name: trails[name].runs[event].vote_on(event) for name in voters})

        proposals = {name: each.proposal for name, each in self.statuses.items() if each.proposal is not None}
        if self._turn:
            proposals.pop(self._replica, None)
        if self._proposal is not None:
            proposals[self._replica] = self._proposal
        at_origin = self._losers_at_origin()
        self.losers = self._disputes.losers(proposals, at_origin) | at_origin
        self.loss = self.losers.get(self._replica)

    def _losers_at_origin(self) -> dict[str, Loss]:
        """Two replicas may have started at once, with different rows."""
        if (first := self.origin) is None or first.rows is None:
            return {}
        rows = {name: each.rows for name, each in self.statuses.items()}
        if self._origin is not None and (self._origin.at_ms, self._origin.by) > (first.at_ms, first.by):
            rows[self._replica] = self._origin.rows
        loss = Loss("its starting rows", (first.by,))
        return {name: loss for name, each in rows.items() if each not in (None, first.rows)}

    # --- the active worker --------------------------------------------------------------------------------------------

    def begin(self, turn: str, origin: Origin, topics: Topics, last: Run | None) -> None:
        """Start a turn as the active worker. `last` has the database's last event, if that is known."""
        self._turn = turn
        self._origin = origin
        self.topics = topics
        self.state = "serving"
        self._doubt = self._proposal = None
        self._is_committing = self._is_caught_up = False
        self._published = {}
        self.leadership.confirmed = None

        earlier = self.statuses.get(self._replica)
        self._has_applied = earlier is not None and earlier.has_applied
        if last is not None and earlier is None:
            self._add_own(replace(last, release="", at_ms=COPIED_MS, is_stored=True))
        elif last is not None and earlier is not None:  # that worker may have been killed before it published the sum
            self._add_own(replace(last, release=earlier.release, is_stored=True))
        self._count_votes()

    def note_caught_up(self) -> None:
        """Note that the replica has reached the end of its topics."""
        self._is_caught_up = True
        if self.loss is None:
            self.leadership.note_caught_up()

    def admit(self, keys: Sequence[int], now_s: float, *, is_handled: bool = True) -> int:
        """Return how many of the next events are worth applying now. `is_handled` is about the first."""
        if self.loss is not None:
            return 0
        if self._mismatch_at is not None and self._mismatch_at in keys[1:]:
            keys = keys[: keys.index(self._mismatch_at)]
        if self._forgotten and (reached := self._forgotten.keys() & keys):
            self.skipped = min(map(self._forgotten.pop, reached))
            self._trails.clear()

        known = self._known(keys)
        if self.skipped is not None:
            return known
        if self.leadership.may_commit(self.others(), now_s):
            return len(keys)
        if not known:
            if self.state != "held":  # each retry would take the lead from a release that can apply the event
                self.leadership.note_caught_up()
            self.leadership.note_waiting(keys[0], self.others(), now_s, is_handled=is_handled)
        return known

    def _known(self, keys: Sequence[int]) -> int:
        """Return the length of the longest prefix whose last event another replica has applied."""
        lasts = (trail.last_known(keys) for _, trail in self._counting())
        return max((last + 1 for last in lasts if last is not None), default=0)

    def _has_outcome(self, event: int) -> bool:
        """Return whether another replica has applied an event, and has recorded whether it has failed."""
        return any(event in trail.runs and not trail.runs[event].is_stored for _, trail in self._counting())

    def verdicts(self) -> set[int]:
        """Return the ids of the events and timers that fail. What another replica has applied outranks a verdict."""
        failed = {each.id for each in self._verdicts if not self._has_outcome(each.event)}
        return failed.union(*(trail.failed for _, trail in self._counting()))

    def verify(self, run: Run, *, proposes: bool = True) -> Mismatch | None:
        """Compare a transaction's sums before its commit. `proposes` is False if a difference has a local cause."""
        keys = run.keys.tolist()
        differences = []
        for name, trail in self._counting():
            if (event := trail.first_difference(run, keys)) is not None:
                theirs = trail.runs[event]
                is_explained = theirs.is_stored or theirs.release != self._release
                differences.append((keys.index(event), is_explained, name, trail))

        for index, is_explained, name, trail in sorted(differences):
            event = keys[index]
            if self._proposal is not None and self._proposal.event in keys[:index]:
                last_good: int | None = keys.index(self._proposal.event)  # it has won, so commit it before the next
            else:
                last_good = trail.last_known(keys[:index])
                is_void = self._withdraw_failure(event) or is_explained or not proposes
                self._propose(Proposal(event, run.vote_on(event), is_void))

            if name not in self.losers:
                self._mismatch_at = None if last_good is None else keys[last_good + 1]
                return Mismatch(self._label_of(event), name, trail.runs[event].release)
        return None

    def _propose(self, proposal: Proposal) -> None:
        earlier = self._proposal
        if earlier is not None and (earlier.event, earlier.vote.sum) == (proposal.event, proposal.vote.sum):
            proposal = proposal._replace(vote=earlier.vote)  # a new time would need a new record
        self._proposal = proposal
        if not proposal.is_void:
            self._publish_votes(proposal.event, {})
        self._count_votes()

    def _withdraw_failure(self, event: int) -> bool:
        """Return whether an event has failed here. Another replica has another result, so the cause was local."""
        failures = [each for each in (*self._verdicts, self._doubt) if each is not None and each.event == event]
        self._verdicts = deque((each for each in self._verdicts if each not in failures), _MAX_VERDICTS)
        if self._doubt in failures:
            self._doubt = None
        return bool(failures)

    def may_commit(self, run: Run, now_s: float, *, is_exempt: bool = False) -> bool:
        """Return whether a verified transaction may commit. If so, call `note_commit` or `note_rollback` next.

        An event is exempt if it is older than the history, so that nobody can confirm it.
        """
        is_known = not len(run) or is_exempt or self._known(run.keys[-1:].tolist())
        is_leading = self.skipped is None and self.leadership.may_commit(self.others(), now_s)
        is_allowed = self.loss is None and bool(is_known or is_leading)
        self._is_committing = is_allowed and not is_known
        return is_allowed

    def note_rollback(self) -> None:
        """Note that the database has refused the commit."""
        self._is_committing = False

    def note_commit(self, run: Run) -> None:
        """Note a commit."""
        self._is_committing = False
        self._doubt = self._mismatch_at = None
        self._add_own(run)
        self._count_votes()

    def _add_own(self, run: Run) -> None:
        keys = run.keys.tolist()
        self._own.add(replace(run, offset=0))
        self._own.pass_before(1)
        self._unpublished.append(run)
        self._last_key = keys[-1] if keys else None
        self._has_applied = True

        offsets = []
        for name, trail in self._trails.items():
            if (last := trail.last_known(keys)) is None:
                continue
            if (event := trail.first_difference(run, keys)) is not None:
                self._note_difference(event, name, trail.runs[event])
            offsets.append(trail.runs[keys[last]].offset)
            trail.pass_before(offsets[-1])
        if offsets or (self._is_caught_up and self.skipped is None):
            self._runs_offset = min(offsets, default=self.offset)

        if self._proposal is not None and self._proposal.event in self._own.runs:
            self._proposal = None

    def note_doubt(self, failure: Failure, now_s: float) -> None:
        """Note that the next event fails here."""
        if failure != self._doubt:
            self._doubt = failure
            self._doubt_at = now_s

    def is_shared(self, now_s: float) -> bool | None:
        """Return whether the doubt is the failure of all running replicas, or None if that is not known yet."""
        doubt = self._doubt
        assert doubt is not None, "it was noted"
        if self._has_outcome(doubt.event):
            return False

        running = [each for each in self.others() if each.release == self._release and not each.is_stopped]
        pending = {each.replica for each in running if each.doubt is None or each.doubt.id != doubt.id}
        self._absent -= {each.replica for each in running} - pending
        if now_s - self._doubt_at >= DOUBT_S:
            self._absent |= pending
        return None if pending - self._absent else True

    def fail(self) -> None:
        """Make a verdict of the doubt. The other replicas learn of it with the sums."""
        assert self._doubt is not None, "it was noted"
        self._verdicts.append(self._doubt)

    # --- writing the history ------------------------------------------------------------------------------------------

    @property
    def is_urgent(self) -> bool:
        """Whether another replica may be waiting for this one's results."""
        return any(not each.is_stopped and (each.release != self._release or each.doubt) for each in self.others())

    def next_status(self, now_s: float, *, is_last: bool = False) -> Status | None:
        """Return the record to publish now, if there is one. `is_last` ends the turn, once nothing else is left."""
        if not self._turn:
            return None
        facts = self._facts()
        earlier_lead = self._published.get("lead") or self._own_lead()
        if self._is_committing:  # the results must precede an acknowledgement of a claim
            facts["lead"] = earlier_lead
        is_urgent = is_last or self.is_urgent or facts != self._published

        since_s = now_s - self._published_at
        has_runs = bool(self._unpublished) and (is_urgent or since_s >= INTERVAL_S)
        is_repeated = facts["state"] != "serving" and since_s >= HEARTBEAT_S
        if not (has_runs or is_repeated or is_last or self._unpublished_disputes or facts != self._published):
            return None

        runs = self._take_runs()
        if self._unpublished:
            facts["lead"] = earlier_lead
        disputes = tuple(each for each in self._disputes.by_event.values() if each.event in self._unpublished_disputes)
        self._unpublished_disputes.clear()
        self._published = facts
        self._published_at = now_s
        self.leadership.note_sent(now_s)

        turn = self._turn
        is_ending = is_last and not self._unpublished
        if is_ending:
            self._turn = ""
            self._proposal = None
        return Status(
            replica=self._replica,
            turn=turn,
            release=self._release,
            handles=self._handles,
            is_stopped=is_ending and not self._is_committing,
            run=encoded(runs) if runs else None,
            disputes=disputes,
            **facts,
        )

    def _own_lead(self) -> Lead:
        own = self.statuses.get(self._replica)
        return Lead() if own is None else own.lead

    def _facts(self) -> dict[str, Any]:
        return {
            "lead": self.leadership.announced,
            "origin": self.origin or self._origin,
            "rows": self._origin and self._origin.rows,
            "topics": self.topics,
            "state": self.state if self.loss is None else "differs",
            "has_applied": self._has_applied,
            "doubt": self._doubt,
            "proposal": self._proposal,
        }

    def _take_runs(self) -> list[Run]:
        runs: list[Run] = []
        events = 0
        while self._unpublished:
            run = self._unpublished[0]
            if runs and (events + len(run) > MAX_RUN_EVENTS or run.is_stored or runs[0].is_stored):
                break
            runs.append(self._unpublished.popleft())
            events += len(run)
        return runs
