"""The engine's state and its serialized form, which has a version and a checksum.

The hot state holds the counters. It is small and is written after every batch. The cold state holds names,
subscriptions and groups, and is written only when it changes. A renewed lease stays in the hot state until the cold
state is written for another reason, or until enough renewals justify writing it (working_copy.py). Values are immutable
by convention: each step creates new ones.
"""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from itertools import pairwise
from typing import Any, NamedTuple

import numpy as np

from totalorder.errors import StateError
from totalorder.sequencer.groups import Counts
from totalorder.sequencer.packing import pack, readable, unpack
from totalorder.sequencer.wire.arrays import Ints
from totalorder.sequencer.wire.limits import MAX_STAMPS_PARTITIONS, MAX_STATE_UNITS
from totalorder.sequencer.wire.names import DomainTopics, is_live_nonce, stamps_partition
from totalorder.sequencer.wire.safe_json import number, text
from totalorder.sequencer.wire.stamps import KafkaTopic, first_digest

VERSION = 3
NEVER = np.iinfo(np.int64).max
"""The expiry time of a subscription that never expires."""
_HOT_MAGIC, _COLD_MAGIC = b"TOhs", b"TOcs"
_HOT_FIELDS = {"batch", "g", "control_g", "digests", "owed", "rekey", "opening"}
_COLD_FIELDS = {"config", "kafka_topics", "retired", "sources", "topics", "subscriptions"}


@dataclass(frozen=True, kw_only=True)
class EngineConfig:
    """The settings that cannot change during the life of a checkpoint.

    `identity` is the checkpoint's random name. `topic_by` selects the source of an event's pub/sub topic: "topic",
    "key" or "header:NAME". `keyframe_every` is the keyframe interval of the delta coding: one in this many events of a
    topic carries all its entries.
    """

    domain: str
    identity: str
    incarnation: int = 1
    stamps_partitions: int = 4
    min_subscriptions: int = 1
    topic_by: str = "topic"
    keyframe_every: int = 1024

    def __post_init__(self) -> None:
        DomainTopics(domain=self.domain)
        if not 1 <= self.stamps_partitions <= MAX_STAMPS_PARTITIONS:
            raise ValueError(f"stamps_partitions must be 1 to {MAX_STAMPS_PARTITIONS}")
        if self.min_subscriptions not in (1, 2) or self.keyframe_every < 1:
            raise ValueError("min_subscriptions or keyframe_every is out of range")


Lost = Mapping[int, tuple[int, int]]
"""For each partition, the first offset that was not stamped and the last known end offset."""


class Subscription(NamedTuple):
    """The subscription of one subscriber id. An ended subscription keeps its generation but has no topics."""

    generation: int
    nonce: str
    topics: tuple[int, ...]
    lease_ms: int
    """0 means that it never expires."""
    expires_ms: int
    """The expiry time in the cold state. `Hot.renewed` may hold a later one."""
    g: int
    """Position of the record that set this generation."""
    lapsed: bool
    """Whether it ended by expiry or unsubscription."""


class Renewals(NamedTuple):
    """Expiry times that override the cold state's. `number` holds ascending indexes into `Cold.ids`."""

    number: Ints
    expires_ms: Ints


NO_RENEWALS = Renewals(np.zeros(0, dtype=np.int64), np.zeros(0, dtype=np.int64))


@dataclass(frozen=True, kw_only=True)
class Hot:
    """The counters, the digests and the pending entries."""

    batch: int
    g: int
    control_g: int
    clocks: Ints
    """The clock (latest topic sequence number) of each topic, by topic id."""
    last_g: Ints
    """The g of each topic's last event, or 0. Comparing these shows which topics have advanced since an event."""
    next_offsets: Ints
    """By index into `Cold.sources`."""
    digests: Mapping[int, str]
    owed: Mapping[int, frozenset[int]]
    """The entries that each topic's next event must carry, even if those topics have not advanced."""
    rekey: frozenset[int]
    """Topics whose next event is a keyframe regardless of its sequence number."""
    opening: frozenset[int]
    """Topics whose next event carries opening entries (groups.py)."""
    renewed: Renewals


@dataclass(frozen=True, kw_only=True)
class Cold:
    """Names, subscriptions and co-subscription counts."""

    config: EngineConfig
    kafka_topics: tuple[KafkaTopic, ...]
    """The event topics by rank. A topic gets its rank when it first appears and keeps it permanently."""
    retired: Mapping[int, Lost]
    """The retired topics by rank, each with the offsets that were never stamped."""
    sources: tuple[tuple[int, int], ...]
    """The event partitions as (rank, partition), in order of first appearance. Retired topics are removed."""
    topics: tuple[str, ...]
    """Topic id → name."""
    subscriptions: Mapping[str, Subscription]
    counts: Counts

    @cached_property
    def topic_ids(self) -> dict[str, int]:
        """Name → topic id."""
        return {name: index for index, name in enumerate(self.topics)}

    @cached_property
    def ranks(self) -> dict[KafkaTopic, int]:
        """Event topic → rank."""
        return {topic: rank for rank, topic in enumerate(self.kafka_topics)}

    @cached_property
    def source_ids(self) -> dict[tuple[int, int], int]:
        """(rank, partition) → index."""
        return {source: index for index, source in enumerate(self.sources)}

    @cached_property
    def partition_of(self) -> list[int]:
        """Topic id → stamps partition."""
        return [stamps_partition(name, self.config.stamps_partitions) for name in self.topics]

    @cached_property
    def ids(self) -> list[str]:
        """The subscriptions' ids in order."""
        return sorted(self.subscriptions)

    @cached_property
    def by_stamps(self) -> str | None:
        """The first id whose subscription has not ended and is not marked as live, if there is one."""
        held = self.subscriptions.items()
        return min((id_ for id_, one in held if not one.lapsed and not is_live_nonce(one.nonce)), default=None)

    @cached_property
    def expiries(self) -> Ints:
        """The expiry times in the order of `ids`, with `NEVER` for ended subscriptions and those without a lease."""
        held = map(self.subscriptions.__getitem__, self.ids)
        expiries = (one.expires_ms if one.lease_ms and not one.lapsed else NEVER for one in held)
        return np.fromiter(expiries, dtype=np.int64, count=len(self.ids))

    @cached_property
    def members(self) -> dict[int, Ints]:
        """A lazily filled cache of the other group members of each topic."""
        return {}


@dataclass(frozen=True, kw_only=True)
class State:
    """Everything that a step needs from earlier steps."""

    hot: Hot
    cold: Cold

    def expiries(self) -> Ints:
        """Returns the expiry time of each lease, in the order of `Cold.ids`."""
        renewed = self.hot.renewed
        if not len(renewed.number):
            return self.cold.expiries
        expiries = self.cold.expiries.copy()
        expiries[renewed.number] = renewed.expires_ms
        return expiries

    def require(self, config: EngineConfig) -> None:
        """Raises StateError if `config` differs from the settings that the state was created with."""
        mine = self.cold.config
        for name in EngineConfig.__dataclass_fields__:
            old, new = getattr(mine, name), getattr(config, name)
            if old != new:
                raise StateError(
                    f"Setting cannot change: the checkpoint was created with {name} = {old!r}, but this run has "
                    f"{new!r}",
                    remedy=f"Set {name} back to {old!r}, or start a new domain with a new checkpoint",
                )


class Shard(NamedTuple):
    """A stored state, which is one of several if a release up to 0.12 wrote it (old_shards.py)."""

    number: int
    shards: int
    state: State


def initial_state(config: EngineConfig) -> State:
    """Returns the state of a new domain."""
    none = np.zeros(0, dtype=np.int64)
    digests = {p: first_digest(config.domain, p, config.identity) for p in range(config.stamps_partitions)}
    hot = Hot(
        batch=0,
        g=0,
        control_g=0,
        clocks=none,
        last_g=none,
        next_offsets=none,
        digests=digests,
        owed={},
        rekey=frozenset(),
        opening=frozenset(),
        renewed=NO_RENEWALS,
    )
    return State(
        hot=hot,
        cold=Cold(
            config=config,
            kafka_topics=(),
            retired={},
            sources=(),
            topics=(),
            subscriptions={},
            counts={},
        ),
    )


def with_counts(state: State) -> State:
    """Returns the state with its co-subscription counts recomputed from the subscriptions."""
    return replace(state, cold=replace(state.cold, counts=counts_of(state.cold.subscriptions.values())))


def counts_of(subscriptions: Iterable[Subscription]) -> Counts:
    """Counts the subscriptions that include each pair of topics (see groups.py). Ended subscriptions have no topics."""
    rows: dict[int, dict[int, int]] = {}
    for one in subscriptions:
        if len(one.topics) < 2:
            continue
        for topic in one.topics:
            row = rows.setdefault(topic, {})
            for peer in one.topics:
                row[peer] = row.get(peer, 0) + 1
    for topic, row in rows.items():
        del row[topic]
    return rows


def split(state: State, partitions: int) -> State:
    """Splits the stamps partitions into a multiple of their number.

    Each new partition continues the digest chain of the partition that held its topics.
    """
    config = state.cold.config
    assert not partitions % config.stamps_partitions, "a split must multiply the number of partitions"
    if partitions == config.stamps_partitions:
        return state
    digests = {part: state.hot.digests[part % config.stamps_partitions] for part in range(partitions)}
    cold = replace(state.cold, config=replace(config, stamps_partitions=partitions))
    return State(hot=replace(state.hot, digests=digests), cold=cold)


def encode_hot(hot: Hot) -> bytes:
    """Serializes the hot state."""
    header = {
        "batch": hot.batch,
        "g": hot.g,
        "control_g": hot.control_g,
        "digests": sorted(hot.digests.items()),
        "owed": sorted((topic, sorted(peers)) for topic, peers in hot.owed.items()),
        "rekey": sorted(hot.rekey),
        "opening": sorted(hot.opening),
    }
    arrays = {
        "clocks": hot.clocks,
        "last_g": hot.last_g,
        "next_offsets": hot.next_offsets,
        "renewed": hot.renewed.number,
        "renewed_ms": hot.renewed.expires_ms,
    }
    return pack(_HOT_MAGIC, VERSION, header, arrays)


def decode_hot(data: bytes, max_units: int = MAX_STATE_UNITS) -> Hot:
    """Reverses `encode_hot`. Raises StateError if the data is corrupt, too large or of another version."""
    header, arrays = unpack(_HOT_MAGIC, VERSION, data, "hot state", _HOT_FIELDS, max_units)
    with readable("hot state"):
        hot = Hot(
            batch=number(header["batch"]),
            g=number(header["g"]),
            control_g=number(header["control_g"]),
            digests={number(partition): text(digest) for partition, digest in header["digests"]},
            owed={number(topic): frozenset(map(number, peers)) for topic, peers in header["owed"]},
            rekey=frozenset(map(number, header["rekey"])),
            opening=frozenset(map(number, header["opening"])),
            renewed=Renewals(arrays.pop("renewed"), arrays.pop("renewed_ms")),
            **arrays,
        )
        if len(hot.clocks) != len(hot.last_g) or len(hot.renewed.number) != len(hot.renewed.expires_ms):
            raise ValueError("its columns differ in length")
    return hot


def encode_cold(cold: Cold) -> bytes:
    """Serializes the cold state."""
    header = {
        "config": _stored_config(cold.config),
        "kafka_topics": cold.kafka_topics,
        "retired": [
            [rank, [[part, *offsets] for part, offsets in sorted(lost.items())]]
            for rank, lost in sorted(cold.retired.items())
        ],
        "sources": cold.sources,
        "topics": cold.topics,
        "subscriptions": [[id_, *cold.subscriptions[id_]] for id_ in cold.ids],
    }
    return pack(_COLD_MAGIC, VERSION, header, {"counts": _flat(cold.counts).reshape(-1)})


def _stored_config(config: EngineConfig) -> dict[str, object]:
    return {
        "domain": config.domain,
        "identity": config.identity,
        "incarnation": config.incarnation,
        "stamps_partitions": config.stamps_partitions,
        "shards": 1,
        "shard": 0,
        "min_subscriptions": config.min_subscriptions,
        "topic_by": config.topic_by,
        "keyframe_every": config.keyframe_every,
    }


def _flat(counts: Counts) -> Ints:
    """Returns a sorted row (topic, peer, count) for each pair of topics."""
    flat = np.empty((sum(map(len, counts.values())), 3), dtype=np.int64)
    done = 0
    for topic, row in sorted(counts.items()):
        part = flat[done : done + len(row)]
        peers = np.fromiter(row, dtype=np.int64, count=len(row))
        order = np.argsort(peers)
        part[:, 0], part[:, 1] = topic, peers[order]
        part[:, 2] = np.fromiter(row.values(), dtype=np.int64, count=len(row))[order]
        done += len(row)
    return flat


def _rows(flat: Ints) -> dict[int, dict[int, int]]:
    """Reverses `_flat`."""
    starts = np.flatnonzero(np.diff(flat[:, 0], prepend=-1)).tolist()
    return {
        int(flat[start, 0]): dict(zip(flat[start:end, 1].tolist(), flat[start:end, 2].tolist(), strict=True))
        for start, end in pairwise([*starts, len(flat)])
    }


def decode_cold(data: bytes, max_units: int = MAX_STATE_UNITS) -> Cold:
    """Reverses `encode_cold`. Raises StateError like `decode_hot`."""
    cold, shard, shards = _decode_cold(data, max_units)
    with readable("cold state"):
        if (shard, shards) != (0, 1):
            raise ValueError(f"it is only shard {shard} of {shards}")
    return cold


def decode_shard(hot: bytes, cold: bytes, max_units: int = MAX_STATE_UNITS) -> Shard:
    """Decodes a state that may be one of several. Raises StateError like `decode_hot`."""
    decoded, shard, shards = _decode_cold(cold, max_units)
    return Shard(shard, shards, State(hot=decode_hot(hot, max_units), cold=decoded))


def _decode_cold(data: bytes, max_units: int) -> tuple[Cold, int, int]:
    """Returns the cold state, the number of its shard and the number of shards."""
    header, arrays = unpack(_COLD_MAGIC, VERSION, data, "cold state", _COLD_FIELDS, max_units)
    with readable("cold state"):
        config = dict(header["config"])
        shard, shards = number(config.pop("shard")), number(config.pop("shards"))
        cold = Cold(
            config=EngineConfig(**config),
            kafka_topics=tuple(KafkaTopic(text(name), text(topic_id)) for name, topic_id in header["kafka_topics"]),
            retired={
                number(rank): {number(part): (number(first), number(end)) for part, first, end in lost}
                for rank, lost in header["retired"]
            },
            sources=tuple((number(rank), number(partition)) for rank, partition in header["sources"]),
            topics=tuple(map(text, header["topics"])),
            subscriptions=dict(map(_subscription, header["subscriptions"])),
            counts=_rows(arrays["counts"].reshape(-1, 3)),
        )
    return cold, shard, shards


def _subscription(row: Sequence[Any]) -> tuple[str, Subscription]:
    id_, generation, nonce, topics, lease_ms, expires_ms, g, lapsed = row
    if type(lapsed) is not bool:
        raise ValueError(f"lapsed is {lapsed!r:.60}, which is not a boolean")
    return text(id_), Subscription(
        generation=number(generation),
        nonce=text(nonce),
        topics=tuple(map(number, topics)),
        lease_ms=number(lease_ms),
        expires_ms=number(expires_ms),
        g=number(g),
        lapsed=lapsed,
    )
