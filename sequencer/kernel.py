"""The compiled stamping loop: one pass over a run of events in total order (see docs/internals/protocol.md).

Numba compiles it on first use and caches it on disk for later processes. Call `warm` to pay that cost in advance.
"""

from collections.abc import Sequence
from typing import NamedTuple

import numpy as np
import numpy.typing as npt

from totalorder._jit import compiled

Ints = npt.NDArray[np.int64]
Flags = npt.NDArray[np.bool_]
NONE = -1
_NO_TOPIC = np.zeros(0, dtype=np.int64)
_SPARSEST = 64
_LONGEST_WALK, _STEP_SHIFT = 64, 3
"""Limits on the walk through the recency list before the kernel scans the whole group instead.

The walk takes at most 64 steps, and at most an eighth of the group's size, because one step costs as much as scanning
several topics.
"""


class Recency(NamedTuple):
    """A doubly linked list of topics, ordered by their last event, most recent first.

    `head` is a one-element array that holds the first topic, and NONE ends the list. Topics without events are omitted.
    """

    head: Ints
    older: Ints
    newer: Ints

    @classmethod
    def of(cls, last_g: Ints) -> "Recency":
        """Builds the list from the position of each topic's last event, which is 0 for a topic without events."""
        order = np.argsort(-last_g, kind="stable")
        order = order[: np.count_nonzero(last_g)]
        older, newer = np.full(len(last_g), NONE, dtype=np.int64), np.full(len(last_g), NONE, dtype=np.int64)
        older[order[:-1]] = order[1:]
        newer[order[1:]] = order[:-1]
        return cls(head=order[:1].copy() if len(order) else np.array([NONE]), older=older, newer=newer)


class Groups(NamedTuple):
    """The sequencing groups of the topics in one run. Row r describes topic `topic[r]`.

    `members[start[r]:start[r+1]]` are the other members of the topic's group. A large group also has a membership flag
    for every topic in `held[held_row[r]]`; otherwise `held_row[r]` is NONE. `forced[forced_start[r]:forced_start[r+1]]`
    are the entries that the topic's first event in the run must carry. Both ranges are sorted. `rekey` makes that event
    a keyframe.
    """

    topic: Ints
    rekey: Flags
    start: Ints
    members: Ints
    held: Flags
    held_row: Ints
    forced_start: Ints
    forced: Ints

    @classmethod
    def of(cls, topic: Ints, *, rekey: Flags, members: Sequence[Ints], forced: Sequence[Ints], topics: int) -> "Groups":
        """Builds the columns from one array per row. `topics` is the total number of topics."""
        sizes = np.fromiter(map(len, members), np.int64)
        start = np.append(0, np.cumsum(sizes))
        # A row of flags costs one byte per topic, so build it only if the member array is at least an eighth as large.
        large = np.flatnonzero(sizes * _SPARSEST >= topics)
        held_row = np.full(len(topic), NONE, dtype=np.int64)
        held_row[large] = np.arange(len(large))
        held = np.zeros((len(large), topics), dtype=np.bool_)
        for row, group in enumerate(large.tolist()):
            held[row, members[group]] = True
        return cls(
            topic=topic,
            rekey=rekey,
            start=start,
            members=np.concatenate([_NO_TOPIC, *filter(len, members)]),
            held=held,
            held_row=held_row,
            forced_start=np.append(0, np.cumsum(np.fromiter(map(len, forced), np.int64))),
            forced=np.concatenate([_NO_TOPIC, *filter(len, forced)]),
        )


class Stamped(NamedTuple):
    """The `StampRows` columns of one run, in total order.

    `rekey` has a flag for each row of `Groups`: whether the topic's next event after the run must be a keyframe.
    """

    n: Ints
    keyframe: Flags
    entry_start: Ints
    entry_topic: Ints
    entry_n: Ints
    rekey: Flags


def stamp_run(
    of_group: Ints, groups: Groups, every: int, g: int, clocks: Ints, last_g: Ints, recency: Recency
) -> Stamped:
    """Stamps a run of events. Event i belongs to topic `groups.topic[of_group[i]]` and gets position g + 1 + i.

    Updates `clocks`, `last_g` and `recency` in place. `every` is the keyframe interval. The output arrays are allocated
    here because Numba calls into Python to return an array, and a signal handler that raises during that call (Ctrl-C)
    would crash the process.
    """
    size, done = len(of_group), 0
    fresh = np.ones(len(groups.topic), dtype=np.bool_)
    n = np.empty(size, dtype=np.int64)
    keyframe, entry_start = np.empty(size, dtype=np.bool_), np.zeros(size + 1, dtype=np.int64)
    entry_topic, entry_n = np.empty((2, 8 * size + 64), dtype=np.int64)
    rekey = groups.rekey.copy()
    while True:
        out = Stamped(n, keyframe, entry_start, entry_topic, entry_n, rekey)
        done, missing = stamp_while_room(of_group, groups, every, g, clocks, last_g, recency, fresh, out, done)
        used = int(entry_start[done])
        if done == size:
            break
        entry_topic, entry_n = _grown(entry_topic, used, missing), _grown(entry_n, used, missing)
    return out._replace(entry_topic=entry_topic[:used], entry_n=entry_n[:used])


def _grown(values: Ints, used: int, missing: int) -> Ints:
    larger = np.empty(max(2 * len(values), used + missing), dtype=np.int64)
    larger[:used] = values[:used]
    return larger


@compiled
def stamp_while_room(
    of_group: Ints,
    groups: Groups,
    every: int,
    g: int,
    clocks: Ints,
    last_g: Ints,
    recency: Recency,
    fresh: Flags,
    out: Stamped,
    done: int,
) -> tuple[int, int]:
    """Continues after `done` events until the run ends or the entry arrays may overflow.

    Returns the count and the space that the next event needs. The arrays are bound to local names and never replaced:
    a loop that may replace an array, or that reads it from a tuple, takes 1.5 times as long.
    """
    n, keyframe, entry_start, entry_topic, entry_n, rekey = out
    topics, _, start, members, held, held_row, forced_start, owed = groups
    older, newer = recency.older, recency.newer
    head, used, missing = recency.head[0], entry_start[done], 0
    while done < len(of_group):
        group = of_group[done]
        topic = topics[group]
        n_now, g_now = clocks[topic] + 1, g + 1 + done
        low, high = start[group], start[group + 1]
        forced = forced_start[group + 1] - forced_start[group] if fresh[group] else 0
        missing = high - low + forced + 1  # one spare slot: each candidate is written before it is tested
        if used + missing > len(entry_topic):
            break
        clocks[topic] = n_now
        whole = (n_now - 1) % every == 0 or rekey[group]
        rekey[group] = False
        if whole:
            end = used
            for j in range(low, high):
                entry_topic[end] = members[j]
                end += 1
        else:
            walk = 0 if held_row[group] == NONE else min(_LONGEST_WALK, (high - low) >> _STEP_SHIFT)
            end, met = _walked(topic, held, held_row[group], walk, head, older, entry_topic, used)
            if not met:
                end = _searched(members, low, high, last_g, last_g[topic], entry_topic, used)
        if forced:
            wanted = owed[forced_start[group] : forced_start[group + 1]]
            # A non-member's entry must not stay in a reader's vector, so the next event is a keyframe.
            rekey[group] = not _within(wanted, members[low:high])
            end = _merged(entry_topic, used, end, wanted)
        for j in range(used, end):
            entry_n[j] = clocks[entry_topic[j]]
        n[done], keyframe[done] = n_now, whole
        entry_start[done + 1] = used = end
        fresh[group] = False
        if head != topic:
            if last_g[topic] > 0:
                before, after = newer[topic], older[topic]
                older[before] = after
                if after != NONE:
                    newer[after] = before
            older[topic], newer[topic] = head, NONE
            if head != NONE:
                newer[head] = topic
            head = topic
        clocks[topic], last_g[topic] = n_now, g_now
        done += 1
    recency.head[0] = head
    return done, missing


@compiled
def _walked(
    topic: int, held: Flags, row: int, limit: int, head: int, older: Ints, found: Ints, used: int
) -> tuple[int, bool]:
    """Writes the topics in `held[row]` that are more recent than `topic` to `found[used:]`, sorted.

    Returns the end index and whether `topic` was reached within `limit` steps. If it was not, the output is discarded.
    """
    end, other, steps = used, head, 0
    while other != topic and steps < limit:
        found[end] = other
        end += int(held[row, other])  # branch-free, because the CPU cannot predict which topics advanced
        other = older[other]
        steps += 1
    if other != topic:
        return used, False
    for i in range(used + 1, end):
        moved, slot = found[i], i
        while slot > used and found[slot - 1] > moved:
            found[slot] = found[slot - 1]
            slot -= 1
        found[slot] = moved
    return end, True


@compiled
def _searched(members: Ints, low: int, high: int, last_g: Ints, since: int, found: Ints, used: int) -> int:
    """Writes the topics in `members[low:high]` with an event after `since` to `found[used:]`, and returns the end."""
    end = used
    for j in range(low, high):
        found[end] = members[j]
        end += int(last_g[members[j]] > since)
    return end


@compiled
def _contains(ascending: Ints, wanted: int) -> bool:
    low, high = 0, len(ascending)
    while low < high:
        middle = (low + high) >> 1
        if ascending[middle] < wanted:
            low = middle + 1
        else:
            high = middle
    return low < len(ascending) and ascending[low] == wanted


@compiled
def _within(part: Ints, whole: Ints) -> bool:
    for wanted in part:  # noqa: SIM110 (Numba needs an explicit loop)
        if not _contains(whole, wanted):
            return False
    return True


@compiled
def _merged(found: Ints, used: int, end: int, forced: Ints) -> int:
    """Merges `forced` into the sorted `found[used:end]` without duplicates, and returns the new end."""
    old = found[used:end].copy()
    i, j, end = 0, 0, used
    while i < len(old) or j < len(forced):
        if j == len(forced) or (i < len(old) and old[i] <= forced[j]):
            if j < len(forced) and old[i] == forced[j]:
                j += 1
            found[end] = old[i]
            i += 1
        else:
            found[end] = forced[j]
            j += 1
        end += 1
    return end


def gather(order: Ints, start: Ints, values: Ints) -> Ints:
    """Concatenates `values[start[r]:start[r+1]]` for each row r in `order`."""
    found = np.empty(int((start[order + 1] - start[order]).sum()), dtype=np.int64)
    gather_into(found, order, start, values)
    return found


@compiled
def gather_into(found: Ints, order: Ints, start: Ints, values: Ints) -> None:
    """Like `gather`, but writes to an existing array."""
    used = 0
    for row in order:
        for index in range(start[row], start[row + 1]):
            found[used] = values[index]
            used += 1


def warm() -> None:
    """Compiles the kernel, or loads it from the disk cache."""
    none = np.zeros(1, dtype=np.int64)
    yes = np.ones(1, dtype=np.bool_)
    groups = Groups.of(none, rekey=yes, members=[_NO_TOPIC], forced=[_NO_TOPIC], topics=1)
    stamped = stamp_run(none, groups, 1, 0, none.copy(), none.copy(), Recency.of(none))
    gather(none, stamped.entry_start, stamped.entry_topic)
