"""Pure rules for offset sampling: which broker to query for each partition, and when the responses form a sample.

A sample normally needs a response for every partition. The sampler waits a limited time for an unresponsive broker.
After that, samples use the last known end offsets of that broker's partitions and list them as `silent`, because the
real-time order guarantee does not hold for them until the broker responds again or another one takes over.

An end offset from a new leader epoch counts only after that leader has confirmed that its log still has all records up
to the previous end offset (KIP-320). Otherwise a log that was truncated and refilled would look as if it had grown.
"""

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple

import numpy as np
import numpy.typing as npt

from totalorder.errors import StateError
from totalorder.kafka.connection.metadata import require_transient
from totalorder.kafka.connection.protocol import TOPIC_DENIED, Address, Cluster, EpochEnd, Offsets
from totalorder.sequencer.wire.damage import RESTORED, repair_command
from totalorder.sequencer.wire.stamps import Source

Ints = npt.NDArray[np.int64]

FALL_S = 2.0
"""How long brokers may report an end offset that is lower than an earlier one before it counts as data loss."""

MOMENT_S = 0.1
"""How long a sample waits for a broker that has been unresponsive and can now be queried again."""

DENIED_S = 1.0
"""How long samples wait for a topic that ACLs hide. That covers a replaced ACL, and no election would end the wait."""


@dataclass(frozen=True, kw_only=True, eq=False)
class OffsetSample:
    """The end offsets of all partitions. Every record before them was committed or aborted by `ended_s`.

    Attributes:
        sources: The sampled partitions.
        ends: The end offset of each partition, or -1 if none is known yet. The array is read-only. If nothing advanced,
            it is the same object as in the previous sample.
        began_s: The monotonic time before the requests were sent.
        ended_s: The monotonic time after the responses arrived.
        silent: The indexes of the partitions without a response, whose end offsets are from an earlier sample.
        epochs: The leader epoch in which each end offset was confirmed, or -1. The array does not change afterwards.
    """

    sources: tuple[Source, ...]
    ends: Ints
    began_s: float
    ended_s: float
    silent: frozenset[int]
    epochs: Ints | None = None


class Mark(NamedTuple):
    """An end offset that a partition had in a leader epoch. The epoch is -1 if it is unknown."""

    end: int
    epoch: int


class Truncated(StateError):
    """Partitions have lost records. `first_lost` has the first lost offset of each, or None if no epoch shows it."""

    first_lost: Mapping[Source, int | None]

    def explained(self, own_topics: Collection[str]) -> StateError:
        """Returns the error to report. If one of the domain's own topics is affected, a repair does not help."""
        is_own = any(source.topic in own_topics for source in self.first_lost)
        return StateError(self.what, remedy=RESTORED if is_own else self.remedy)


class Doubt(NamedTuple):
    """The partition has a leader of epoch `current`, and its end offset is from the earlier `epoch`."""

    source_index: int
    current: int
    epoch: int


class Routes(NamedTuple):
    """Partition indexes grouped by leader. `gone` lists the partitions whose topic was deleted or recreated."""

    led: dict[Address, list[int]]
    gone: list[int]


def routes(sources: Sequence[Source], cluster: Cluster) -> Routes:
    """Groups partitions by leader. A partition that has no leader, or is not yet in the metadata, is left out."""
    led: dict[Address, list[int]] = {}
    gone = []
    for index, (name, topic_id, partition) in enumerate(sources):
        topic = cluster.topics.get(name)
        if topic is None or topic.topic_id != topic_id:
            if name not in cluster.errors:
                gone.append(index)
        elif partition < len(topic.leaders) and topic.leaders[partition] in cluster.brokers:
            led.setdefault(cluster.brokers[topic.leaders[partition]], []).append(index)
    return Routes(led, gone)


def denied_topics(cluster: Cluster) -> set[str]:
    """Returns the topics that the client may not describe."""
    return {name for name, code in cluster.errors.items() if code == TOPIC_DENIED}


def elected(sources: Sequence[Source], indexes: Iterable[int], before: Cluster, after: Cluster) -> list[int]:
    """Returns those of the partitions that have a leader in `after`, and had none or an earlier one in `before`."""
    found = []
    for index in indexes:
        name, topic_id, partition = sources[index]
        old, new = before.topics.get(name), after.topics.get(name)
        if old is None or new is None or not old.topic_id == new.topic_id == topic_id:
            continue
        if partition < min(len(old.leaders), len(new.leaders)) and new.leaders[partition] in after.brokers:
            is_same = new.leaders[partition] == old.leaders[partition] and new.epoch(partition) <= old.epoch(partition)
            found += [] if is_same else [index]
    return found


class Ends:
    """Collects the brokers' responses to one sampling attempt and decides whether they form a sample."""

    def __init__(self, *, timeout_s: float, may_be_denied: Callable[[str], bool] = lambda _: False) -> None:
        """`timeout_s` is how long a partition without a response may delay samples.

        A topic that `may_be_denied` becomes silent if ACLs hide it. For any other topic, that is an error.
        """
        self._timeout_s, self._may_be_denied = timeout_s, may_be_denied
        self.denied: set[str] = set()
        """The topics that brokers have refused to describe, in the latest metadata or since."""
        self.sources: tuple[Source, ...] = ()
        self._boundaries: dict[Source, Mark] = {}
        """From the last validation: the records from `end` onwards were written after `epoch`."""
        self._resize(0)

    def _resize(self, count: int) -> None:
        self._ends = np.full(count, -1, np.int64)
        self._ends.flags.writeable = False
        self._epochs = np.full(count, -1, np.int64)
        self._held_until = np.full(count, np.inf)
        """Until when each partition without a response delays samples. It is infinite for the others."""
        self._has_expired = np.zeros(count, np.bool_)
        """The partitions that `take_expired` has returned since their last response or election."""
        self._fell_since = np.full(count, np.inf)
        self._gone = np.zeros(count, np.bool_)
        self._doubts: dict[int, int] = {}
        """The new leader epoch of each partition that needs validation."""
        self._diverged: dict[int, int] = {}
        """The first lost offset of each partition that failed validation."""
        self._in_trouble = False
        self._standing: list[tuple[Ints, Offsets]] = []
        self.begin(0.0)

    def watch(
        self, sources: Sequence[Source], known: Sequence[int] | None = None, marks: Mapping[Source, Mark] | None = None
    ) -> None:
        """Replaces the set of partitions, and keeps the state of those that remain.

        `known` has end offsets that were seen earlier, for example by another process, with -1 for none. `marks` has
        earlier end offsets with their epochs. They apply only to partitions that have not been sampled yet.
        """
        before = {source: index for index, source in enumerate(self.sources)}
        ends, epochs, held_until, has_expired = self._ends, self._epochs, self._held_until, self._has_expired
        self.sources = tuple(sources)
        self._resize(len(self.sources))
        kept = [(index, before[source]) for index, source in enumerate(self.sources) if source in before]
        new, old = np.array(kept, np.int64).reshape(-1, 2).T
        renewed = self._ends.copy()
        renewed[new], self._epochs[new] = ends[old], epochs[old]
        self._held_until[new], self._has_expired[new] = held_until[old], has_expired[old]
        for index, source in enumerate(self.sources if marks else ()):
            if marks and source in marks and renewed[index] < 0:
                renewed[index], self._epochs[index] = marks[source]
        if known is not None:
            self._epochs[np.asarray(known, np.int64) > renewed] = -1  # That offset may be from a later epoch.
            np.maximum(renewed, np.asarray(known, np.int64), out=renewed)
        self._settle(renewed)
        self._boundaries = {source: self._boundaries[source] for source in self._boundaries.keys() & set(self.sources)}
        self._in_trouble = bool(np.isfinite(self._held_until).any())

    def _settle(self, ends: Ints) -> None:
        ends.flags.writeable = False
        self._ends = ends

    # --- one attempt --------------------------------------------------------------------------------------------------

    def begin(self, now_s: float) -> None:
        """Starts an attempt."""
        self._began_s = now_s
        self._next: Ints | None = None
        self._next_epochs: Ints | None = None
        self._good: list[Ints] = []
        self._taken: list[tuple[Ints, Offsets]] = []
        self._count = 0

    def take(self, indexes: Ints, offsets: Offsets) -> None:
        """Records the leader's response for these partitions. Retriable errors and stale offsets count as no response.

        Raises Error if the broker returned a non-retriable error.
        """
        if any(indexes is known and offsets is equal for known, equal in self._standing):
            self._note_good(indexes, offsets)  # The common case: the response is the same as in the previous sample.
            return
        fell = offsets.offset < self._ends[indexes]
        is_odd = fell | (offsets.epoch != self._epochs[indexes]) | (offsets.error != 0) | (offsets.offset < 0)
        if not np.count_nonzero(is_odd):  # The next most common case: offsets have grown under the same leaders.
            self._accept_ends(indexes, offsets.offset)
            self._note_good(indexes, offsets)
            return
        stale = (offsets.epoch >= 0) & (offsets.epoch < self._epochs[indexes])
        newer = (offsets.epoch > self._epochs[indexes]) & (offsets.error == 0)
        if newer.any():
            newer &= (self._epochs[indexes] >= 0) & (self._ends[indexes] > 0)
            self._doubts.update(zip(indexes[newer].tolist(), offsets.epoch[newer].tolist(), strict=True))
        bad = fell | stale | newer | (offsets.error != 0) | (offsets.offset < 0)
        if not bad.any():
            self._accept(indexes, offsets.offset, offsets.epoch)
            self._note_good(indexes, offsets)
            return
        self._refuse_errors(indexes, offsets.error)
        good = ~bad
        self._accept(indexes[good], offsets.offset[good], offsets.epoch[good])
        self._note_good(indexes[good], None)
        truly = indexes[fell & ~stale & (offsets.error == 0)]
        self._fell_since[truly] = np.minimum(self._fell_since[truly], self._began_s)

    def _note_good(self, indexes: Ints, offsets: Offsets | None) -> None:
        self._count += len(indexes)
        self._good.append(indexes)
        if offsets is not None:
            self._taken.append((indexes, offsets))

    def _accept_ends(self, indexes: Ints, ends: Ints) -> None:
        if np.count_nonzero(ends != self._ends[indexes]):
            if self._next is None:
                self._next = self._ends.copy()
            self._next[indexes] = ends

    def _accept(self, indexes: Ints, ends: Ints, epochs: Ints) -> None:
        self._accept_ends(indexes, ends)
        epochs = np.maximum(epochs, self._epochs[indexes])
        if not np.array_equal(epochs, self._epochs[indexes]):
            if self._next_epochs is None:
                self._next_epochs = self._epochs.copy()
            self._next_epochs[indexes] = epochs

    def _refuse_errors(self, indexes: Ints, codes: Ints) -> None:
        for index, code in zip(indexes[codes != 0].tolist(), codes[codes != 0].tolist(), strict=True):
            topic = self.sources[index].topic
            if code == TOPIC_DENIED and self._may_be_denied(topic):
                self.denied.add(topic)
            else:
                require_transient(topic, code)

    def waits_until_s(self, indexes: Ints, took_s: float) -> float:
        """Returns the deadline for the response from the leader of these partitions.

        A broker that has been unresponsive for long gets only `MOMENT_S`. It gets the full timeout again once a late
        response shows that its response time, `took_s`, is within that timeout.
        """
        if not self._in_trouble:
            return self._began_s + self._timeout_s
        until_s = np.minimum(self._held_until[indexes], self._began_s + self._timeout_s)
        moment_s = self._timeout_s if took_s <= self._timeout_s else min(self._timeout_s, MOMENT_S)
        return float(np.where(until_s > self._began_s, until_s, self._began_s + moment_s).max(initial=0.0))

    def judge(self, now_s: float) -> OffsetSample | None:
        """Returns the attempt's sample, or None if a response is missing and its timeout has not expired."""
        silent: frozenset[int] = frozenset()
        if self._in_trouble or self._count < len(self.sources):
            lacking = self._note_lacking()
            held = lacking & ~self._gone & (now_s < self._held_until)
            if held.any():
                return None
            silent = frozenset(np.flatnonzero(lacking).tolist())
        if self._next is not None:
            self._settle(self._next)
        if self._next_epochs is not None:
            self._epochs = self._next_epochs
        self._standing = self._taken
        return OffsetSample(
            sources=self.sources,
            ends=self._ends,
            began_s=self._began_s,
            ended_s=now_s,
            silent=silent,
            epochs=self._epochs,
        )

    def _note_lacking(self) -> npt.NDArray[np.bool_]:
        lacking = np.ones(len(self.sources), np.bool_)
        for indexes in self._good:
            lacking[indexes] = False
        self._held_until[~lacking] = np.inf
        self._has_expired[~lacking] = False
        self._fell_since[~lacking] = np.inf
        self._held_until[lacking & np.isinf(self._held_until)] = self._began_s + self._timeout_s
        if self.denied:
            denied = [index for index in np.flatnonzero(lacking).tolist() if self.sources[index].topic in self.denied]
            self._held_until[denied] = np.minimum(self._held_until[denied], self._began_s + DENIED_S)
        self._in_trouble = bool(lacking.any())
        return lacking

    # --- elections ----------------------------------------------------------------------------------------------------

    def electable(self, indexes: Iterable[int]) -> list[int]:
        """Returns those of the partitions that a new leader could bring back: not those of deleted or denied topics."""
        return [at for at in sorted(indexes) if not self._gone[at] and self.sources[at].topic not in self.denied]

    def wait_again(self, indexes: Sequence[int], now_s: float) -> None:
        """Gives the new leaders of these partitions the full timeout, whether or not their predecessors used it up."""
        if indexes:
            self._held_until[list(indexes)] = now_s + self._timeout_s
            self._has_expired[list(indexes)] = False
            self._in_trouble = True

    def take_expired(self, silent: Sequence[int]) -> list[int]:
        """Returns those of a sample's silent partitions whose timeout has expired since the last call."""
        found = [index for index in silent if not self._has_expired[index]]
        self._has_expired[found] = True
        return found

    def extend(self, indexes: Sequence[int], replica_ends: Ints, until_s: float) -> list[int]:
        """Waits longer for those of the partitions whose replicas have unsampled records, and returns them.

        With acks=all, every acknowledged record is on the in-sync replicas, so the other partitions hide no cause.
        """
        pairs = zip(indexes, replica_ends.tolist(), strict=True)
        awaited = [index for index, end in pairs if end > max(0, self._ends[index])]
        self._held_until[awaited] = until_s
        return awaited

    # --- leader epochs ------------------------------------------------------------------------------------------------

    def take_doubts(self, indexes: Ints) -> list[Doubt]:
        """Returns those of the partitions that need validation. Each is returned again only after another response."""
        if not self._doubts:
            return []
        found = [index for index in indexes.tolist() if index in self._doubts]
        return [Doubt(index, self._doubts.pop(index), int(self._epochs[index])) for index in found]

    def validate(self, doubt: Doubt, epoch_end: EpochEnd) -> None:
        """Applies the new leader's statement of where the earlier epoch ends. Raises Error if it refused to tell."""
        index, source = doubt.source_index, self.sources[doubt.source_index]
        if epoch_end.error:
            self._refuse_errors(np.array([index]), np.array([epoch_end.error]))
            return
        kept, boundary = epoch_end.offset, self._boundaries.get(source)
        if boundary is not None and 0 <= epoch_end.epoch <= boundary.epoch:
            # The log has no records of the later epochs, so what it has after the boundary are other records.
            kept = min(kept, boundary.end)
        if 0 <= kept < self._ends[index]:
            self._diverged[index] = kept
            self._fell_since[index] = min(self._fell_since[index], self._began_s)
            return
        if kept >= 0:
            self._boundaries[source] = Mark(epoch_end.offset, doubt.epoch)
        self._diverged.pop(index, None)
        self._epochs, self._standing = self._epochs.copy(), []
        self._epochs[index] = doubt.current
        if self._next_epochs is not None:
            self._next_epochs[index] = doubt.current

    # --- ids ----------------------------------------------------------------------------------------------------------

    def confirm(self, gone: Sequence[int], asked_s: float) -> None:
        """Applies metadata requested at `asked_s`, in which all partitions except `gone` have the expected topic id.

        Raises Truncated if a partition had lost records before that and the topic was not recreated.
        """
        self._gone[:] = False
        self._gone[list(gone)] = True
        fallen = np.flatnonzero(~self._gone & (self._fell_since + FALL_S <= asked_s))
        if len(fallen):
            index = int(fallen[0])
            (topic, topic_id, partition), end = self.sources[index], self._ends[index]
            how = f"now ends before offset {end}, which it had already reached"
            if index in self._diverged:
                how = f"lost offsets {self._diverged[index]} to {end - 1} in a leader election"
            error = Truncated(
                f"Partition was truncated: {topic}[{partition}] {how}, and the topic still has id {topic_id}",
                remedy="Kafka lost records, because an out-of-sync replica became leader "
                "(unclean.leader.election.enable) or a broker lost its disk. To accept the loss, run "
                f"{repair_command(topic, partition)}",
            )
            error.first_lost = {self.sources[at]: self._diverged.get(at) for at in fallen.tolist()}
            raise error
