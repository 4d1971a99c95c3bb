"""Completes the batches that a lost job had partly written, and finds the offsets at which its successor starts.

Only the newest trigger can be unfinished. Each stamps partition and the grants topic can have any number of its
batches. The stamps of other partitions cannot be derived from those that exist, so these batches run again from their
cuts, up to the last one that has written anything. The successor plans the trigger's remaining cuts again.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import dropwhile, product

import numpy as np

from totalorder.errors import StateError
from totalorder.sequencer.batch import Batch
from totalorder.sequencer.engine import Effects
from totalorder.sequencer.recovery import Recovery, Rerun, StampsLog, hashes_of
from totalorder.sequencer.state import State
from totalorder.sequencer.wire.control import Answer, Grant, Renewed, encode_answer
from totalorder.sequencer.wire.cuts import Cut, TriggerVersions
from totalorder.sequencer.wire.stamps import Source, StampedBatch
from totalorder.sequencer.wire.stamps_codec import VERSION, WireRecord, encode_stamps

AGAIN = "Check whether another client writes to the domain's topics. If the history was deleted, start a new domain"

ReadCut = Callable[[Cut, int, State], Batch | None]
"""Reads a cut's records for a batch with the given time and previous state. Raises StateError if they are lost."""


@dataclass(frozen=True, kw_only=True)
class Completion:
    """The records that the newest trigger has not written, and where the next batch starts.

    Attributes:
        answers: The missing responses, in order.
        stamps: The missing records of each stamps partition that lacks any, in order.
        cut: The next batch starts at this cut's end if `is_over` is true, and otherwise at its start.
        rerun: The cuts that ran again, including those that had nothing to stamp.
        time_ms: The time with which they ran.
    """

    cut: Cut
    is_over: bool = True
    answers: tuple[Answer, ...] = ()
    stamps: Mapping[int, Sequence[WireRecord]]
    rerun: tuple[Cut, ...] = ()
    time_ms: int = 0


def after_snapshot(versions: TriggerVersions, own: Cut) -> TriggerVersions:
    """Returns the newest trigger's cuts if no batch has followed the snapshot whose cut is `own`.

    If that trigger is the snapshot's, it has finished, and the snapshot shows which version it ran. Raises StateError
    if Kafka does not have that version.
    """
    published = [cut for cuts in versions for cut in cuts if cut.cut == own.cut]
    if not published:
        return versions
    if not any(_ends(own) == _ends(cut) for cut in published):
        raise StateError(f"Cannot recover: cut {own.cut} ends differently in Kafka and the snapshot", remedy=AGAIN)
    later = [[cut for cut in cuts if cut.cut > own.cut] for cuts in versions]
    return tuple((own, *cuts) for cuts in later if cuts and cuts[0].continues(own)) or ((own,),)


def _ends(cut: Cut) -> dict[Source, int]:
    return dict(zip(cut.sources, cut.ends.tolist(), strict=True))


def complete(
    made: Recovery,
    log: StampsLog,
    versions: TriggerVersions,
    answers: Sequence[tuple[Answer, int]],
    read: ReadCut,
) -> Completion:
    """Returns what the newest trigger has not written, and advances `made` to its last batch that has written anything.

    Args:
        made: The state after the last batch that every stamps partition has.
        log: The stamps after that batch.
        versions: The `trigger_versions` of the cuts topic.
        answers: The responses of the newest trigger and possibly earlier ones, with their Kafka timestamps.
        read: Reads the records of a cut.

    Raises:
        StateError: The cuts do not match the stamps, or the batches cannot be reproduced.
    """
    begun = log.begun()
    later = [answer for answer, _ in answers if answer.batch > made.batch]
    _require_cuts(made, versions, is_followed=bool(begun or later))
    made.require_rejections(is_finished=made.cut < made.unfinished_cut)

    if begun or later:
        made.in_incarnation((*begun, *later)[0].incarnation)
        made.in_partitions(log.partitions)  # Partitions are only added after a complete trigger.
    elif made.cut < versions[0][0].cut and made.unanswered is None:
        # The trigger has written nothing yet, or has nothing to stamp.
        return Completion(cut=versions[0][0], is_over=False, stamps={})

    own = [cut for cuts in versions for cut in cuts if cut.cut == made.cut]
    if made.unanswered is not None:
        start = made.unanswered
    elif begun or later:
        start = Rerun(state=made.state, stamps=())
    elif len({tuple(cut.ends.tolist()) for cut in own}) > 1:  # Only running the batch shows which version it had.
        start = made.last_batch()
    else:
        return Completion(cut=own[0], stamps={})
    return _Rerunning(made, log, start, answers, read).complete(versions)


def _require_cuts(made: Recovery, versions: TriggerVersions, *, is_followed: bool) -> None:
    first, last = versions[0][0], max(cuts[-1].cut for cuts in versions)
    if last < made.cut + is_followed:
        raise StateError(f"Cannot recover: the cuts topic ends at cut {last}, before the stamps", remedy=AGAIN)
    if first.earlier and first.cut > made.cut + 1:
        raise StateError(
            f"Cannot recover: the cuts topic lacks cut {first.cut - 1}, which may not have run", remedy=AGAIN
        )


class _Rerunning:
    """Runs the batches from `start` through the last one that has written anything."""

    def __init__(
        self, made: Recovery, log: StampsLog, start: Rerun, answers: Sequence[tuple[Answer, int]], read: ReadCut
    ) -> None:
        self._made, self._start, self._read = made, start, read
        self._first = start.state.hot.batch + 1
        self._whole = log.whole()

        self._stamps: dict[int, list[StampedBatch]] = {}
        for one in (*start.stamps, *log.begun()):
            self._stamps.setdefault(one.batch, []).append(one)
        self._answers: dict[int, list[Answer]] = {}
        self._answered_ms = 0
        for answer, written_ms in answers:
            if answer.batch >= self._first:
                self._answers.setdefault(answer.batch, []).append(answer)
                self._answered_ms = written_ms

        self._last = max([*self._stamps, *self._answers])
        self._differing = self._first
        """The latest batch at which an attempt has failed."""

    def complete(self, versions: TriggerVersions) -> Completion:
        """Uses the version of the cuts that reproduces what was written.

        If several do, the one whose first cut has the fewest records is used, and the next batch reads the remainder.
        Among versions with the same end offsets, the last one is used, as it is by every reader of the cuts topic.
        """
        first = self._start.stamps[0].cut if self._start.stamps else self._made.cut + 1
        candidates = [rest for cuts in versions if (rest := [cut for cut in cuts if cut.cut >= first])]
        candidates.sort(key=lambda cuts: int(cuts[0].ends.sum()))

        unreadable: StateError | None = None
        for time_ms, cuts in product(dict.fromkeys(self._times()), candidates):
            try:
                if (found := self._attempt(cuts, time_ms)) is not None:
                    return found
            except StateError as error:  # The job replaces a cut whose records are lost or damaged.
                unreadable = error
        raise unreadable or StateError(
            f"Cannot recover: batch {self._differing} was partly written, and replaying its events and requests gives "
            "a different result",
            remedy="An event topic may have been deleted, or lost records to retention or to compaction, which "
            f"min.compaction.lag.ms delays. {AGAIN}",
        )

    def _times(self) -> Iterator[int]:
        """Yields the trigger's time, or candidates for it if these batches have written only responses.

        A lease renewal reveals the time, and so may an earlier batch. Otherwise no client has seen it, so any time that
        gives the same responses will do. The timestamp of the last response is close, but more leases may have expired.
        """
        if self._stamps:
            yield self._stamps[min(self._stamps)][0].time_ms
            return
        made, state = self._made, self._start.state
        answers = [answer for number in sorted(self._answers) for answer in self._answers[number]]

        if made.last and made.cut >= made.unfinished_cut:
            yield made.last[0].time_ms
        granted = {(one.id, one.generation): 1000 * one.lease_s for one in answers if isinstance(one, Grant)}
        for renewal in (answer for answer in answers if isinstance(answer, Renewed)):
            held = state.cold.subscriptions.get(renewal.id)
            if held is not None and held.generation == renewal.generation:
                yield renewal.expires_ms - held.lease_ms
            elif lease_ms := granted.get((renewal.id, renewal.generation)):
                yield renewal.expires_ms - lease_ms

        yield self._answered_ms
        expired = len({answer.g for answer in answers if answer.offset < 0})
        for next_expiry_ms in np.sort(state.expiries())[expired : expired + 1].tolist():
            yield min(self._answered_ms, next_expiry_ms - 1)

    def _attempt(self, cuts: Sequence[Cut], time_ms: int) -> Completion | None:
        """Runs the cuts, and keeps the result if it agrees with everything that was written."""
        made, state = self._made, self._start.state
        answers: list[Answer] = []
        stamps: dict[int, list[WireRecord]] = {}
        requests = 0

        for count, cut in enumerate(cuts, 1):
            number = state.hot.batch + 1
            written = self._stamps.get(number, ())
            if (batch := self._read(cut, time_ms, state)) is None:
                continue
            state, effects = made.run(batch, state, stamps_version=written[0].version if written else VERSION)
            if not effects.stamps:
                continue
            if not self._agrees(number, effects):
                break

            answers += effects.answers
            if number > made.batch:
                requests += effects.controls
                for one in effects.stamps:
                    if (number, one.partition) not in self._whole:
                        stamps.setdefault(one.partition, []).extend(encode_stamps(one))

            if number == self._last:
                made.control.take(requests)
                made.advance(state, effects)
                # Responses after the first missing one are repeated, so that those with the same key stay in order.
                missing = tuple(dropwhile(made.control.verdicts.has, answers))
                return Completion(cut=cut, answers=missing, stamps=stamps, rerun=tuple(cuts[:count]), time_ms=time_ms)
        else:
            number = state.hot.batch + 1

        self._differing = max(self._differing, number)
        return None

    def _agrees(self, number: int, effects: Effects) -> bool:
        """Returns whether a batch matches the stamps and responses that were already written."""
        hashes = hashes_of(effects.stamps)
        if any(hashes.get(one.partition) != (one.digest, one.checksum) for one in self._stamps.get(number, ())):
            return False
        made = {answer.g: encode_answer(answer) for answer in effects.answers}
        return all(made.get(answer.g) == encode_answer(answer) for answer in self._answers.get(number, ()))
