"""Validates states read from Kafka against every assumption that `engine.step` makes.

A checksum detects corruption but not forgery, and the engine's behaviour is undefined for out-of-range values.
"""

from collections.abc import Collection, Sequence
from dataclasses import fields

import numpy as np

from totalorder.errors import StateError
from totalorder.sequencer.old_shards import merge
from totalorder.sequencer.state import Cold, EngineConfig, Hot, Shard, State, Subscription
from totalorder.sequencer.wire.arrays import Ints
from totalorder.sequencer.wire.limits import (
    MAX_COUNT,
    MAX_KAFKA_TOPIC_CHARS,
    MAX_KAFKA_TOPICS,
    MAX_LEASE_S,
    MAX_PARTITION_NUMBER,
    MAX_SUBSCRIPTIONS,
    MAX_TIME_MS,
    MAX_TOPIC_ID_CHARS,
    MAX_TOPICS_PER_DOMAIN,
    MAX_TOPICS_PER_SUBSCRIPTION,
)
from totalorder.sequencer.wire.names import valid_id, valid_nonce, valid_topic
from totalorder.sequencer.wire.stamps import DIGEST_BYTES

_MAX_EXPIRY_MS = MAX_TIME_MS + MAX_LEASE_S * 1000


def sound_state(shards: Sequence[Shard], domain: str, batch: int, name: str) -> State:
    """Returns the domain's state after the batch from its stored form. Raises StateError if that is invalid.

    `name` identifies the state in the message. The co-subscription counts are not checked.
    """
    try:
        _check_config(shards[0].state.cold.config)
        _check_cold(shards[0].state.cold)
        state = merge(shards)
        _require(state.cold.config.domain == domain, "wrong domain")
        _check_hot(state.hot, state.cold, batch)
    except ValueError as error:
        raise StateError(
            f"Invalid sequencer state in {name}: {error}",
            remedy="Check for another writer to the domain's topics, and revoke its access",
        ) from None
    return state


def check_state(state: State, batch: int) -> None:
    """Raises ValueError unless this is a valid state after the batch."""
    _check_config(state.cold.config)
    _check_cold(state.cold)
    _check_hot(state.hot, state.cold, batch)


def _check_config(config: EngineConfig) -> None:
    for field in fields(EngineConfig):
        _require(type(getattr(config, field.name)) is field.type, f"{field.name} has the wrong type")


def _check_cold(cold: Cold) -> None:
    _require(len(cold.topics) <= MAX_TOPICS_PER_DOMAIN, "too many topics")
    _require(len(cold.subscriptions) <= MAX_SUBSCRIPTIONS, "too many subscriptions")
    _require(all(map(valid_topic, cold.topics)) and _are_distinct(cold.topics), "invalid or duplicate topic name")
    _check_kafka_topics(cold)
    for id_, one in cold.subscriptions.items():
        _require(valid_id(id_), "invalid subscriber id")
        _check_subscription(one, len(cold.topics))


def _check_kafka_topics(cold: Cold) -> None:
    ranks = len(cold.kafka_topics)
    _require(ranks <= MAX_KAFKA_TOPICS and _are_distinct(cold.kafka_topics), "too many or duplicate Kafka topics")
    for topic in cold.kafka_topics:
        fits = 0 < len(topic.name) <= MAX_KAFKA_TOPIC_CHARS and len(topic.topic_id) <= MAX_TOPIC_ID_CHARS
        _require(fits, "invalid Kafka topic name or id")
    _require(_are_distinct(cold.sources), "duplicate event partition")
    for rank, partition in cold.sources:
        _require(rank < ranks and rank not in cold.retired, "an event partition's topic is unknown or retired")
        _require(partition <= MAX_PARTITION_NUMBER, "a partition number is out of range")
    _require(all(rank < ranks for rank in cold.retired), "a retired topic is unknown")
    for lost in cold.retired.values():
        _require(all(first < end for first, end in lost.values()), "invalid range of lost offsets")


def _check_subscription(one: Subscription, topics: int) -> None:
    _require(
        1 <= one.generation <= MAX_COUNT and valid_nonce(one.nonce), "a subscription's generation or nonce is invalid"
    )
    _require(one.lapsed == (not one.topics), "a subscription must either have topics or have ended")
    _require(len(one.topics) <= MAX_TOPICS_PER_SUBSCRIPTION, "a subscription has too many topics")
    _require(
        _are_distinct(one.topics) and all(topic < topics for topic in one.topics),
        "duplicate or unknown subscribed topic",
    )
    _require(one.lease_ms <= MAX_LEASE_S * 1000 and one.expires_ms <= _MAX_EXPIRY_MS, "a lease is out of range")
    _require(1 <= one.g <= MAX_COUNT, "a subscription's position is out of range")


def _check_hot(hot: Hot, cold: Cold, batch: int) -> None:
    _require(hot.batch == batch, f"it belongs to batch {hot.batch} instead of batch {batch}")
    _require(hot.control_g <= hot.g <= MAX_COUNT, "positions are out of range")
    _require(len(hot.clocks) == len(cold.topics), "each topic needs exactly one clock")
    _require(len(hot.next_offsets) == len(cold.sources), "each event partition needs exactly one offset")
    _require(_are_within(hot.clocks, hot.g) and _are_within(hot.last_g, hot.g), "a clock is out of range")
    _require(_are_within(hot.next_offsets, MAX_COUNT), "an offset is out of range")
    _require(bool(((hot.clocks > 0) == (hot.last_g > 0)).all()), "a topic's clock and last position disagree")
    _check_renewed(hot, cold)
    partitions = set(range(cold.config.stamps_partitions))
    _require(hot.digests.keys() == partitions, "each stamps partition needs exactly one digest")
    _require(all(len(digest) == 2 * DIGEST_BYTES for digest in hot.digests.values()), "a digest has the wrong length")
    _check_pending(hot, cold)


def _check_renewed(hot: Hot, cold: Cold) -> None:
    number, expires_ms = hot.renewed
    _require(_are_within(number, len(cold.subscriptions) - 1), "a renewal refers to an unknown subscription")
    _require(bool((np.diff(number) > 0).all()) and _are_within(expires_ms, _MAX_EXPIRY_MS), "invalid renewals")


def _check_pending(hot: Hot, cold: Cold) -> None:
    pending = {*hot.owed, *hot.rekey, *hot.opening}
    topics = len(cold.topics)
    _require(all(topic < topics for topic in pending), "an unknown topic has pending entries")
    _require(all(peer < topics for peers in hot.owed.values() for peer in peers), "a pending entry's topic is unknown")


def _are_within(column: Ints, maximum: int) -> bool:
    return not len(column) or bool(column.min() >= 0 and column.max() <= maximum)


def _are_distinct(values: Collection[object]) -> bool:
    return len(set(values)) == len(values)


def _require(holds: bool, why: str) -> None:
    if not holds:
        raise ValueError(why)
