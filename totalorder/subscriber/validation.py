"""Validates the arguments of Subscriber and Reader before any request goes to a broker."""

import re
from collections.abc import Iterable
from numbers import Real

from totalorder.errors import SettingsError
from totalorder.sequencer.wire.limits import (
    MAX_CODE_VERSION_CHARS,
    MAX_ID_CHARS,
    MAX_LEASE_S,
    MAX_TOPICS_PER_SUBSCRIPTION,
)
from totalorder.sequencer.wire.names import DomainTopics, valid_code_version, valid_id, valid_topic
from totalorder.subscriber.positions.store import PositionStore
from totalorder.subscriber.reading.topic_filter import TopicFilter
from totalorder.subscriber.unstarted import has_yield, is_async_def

REGULAR_CALLBACK = "Pass a regular function. It can schedule work on a loop with asyncio.run_coroutine_threadsafe"


def check_name(subscriber_id: object, domain: object) -> None:
    """Raise SettingsError if the subscriber id or the domain name is invalid."""
    if not isinstance(domain, str):
        raise SettingsError(f"Invalid domain name: {domain!r}", remedy="Pass a string")
    DomainTopics(domain=domain)
    if not valid_id(subscriber_id):
        raise SettingsError(
            f"Invalid subscriber id: {subscriber_id!r}", remedy="Use 1 to 128 characters from A-Z a-z 0-9 . _ : @ -"
        )


def check_group(group_id: object) -> None:
    """Raise SettingsError unless the value is None or the name of a consumer group."""
    is_name = isinstance(group_id, str) and group_id.isprintable() and 0 < len(group_id.strip()) <= len(group_id) < 256
    if group_id is not None and not is_name:
        raise SettingsError(
            f"Invalid group_id: {group_id!r:.300}",
            remedy="Give the name of a Kafka consumer group, in 1 to 255 printable characters",
        )


def check_lease(lease_s: object) -> None:
    """Raise SettingsError if the sequencer would reject the lease."""
    _check_whole("lease_s", lease_s)
    if not isinstance(lease_s, int) or not 0 <= lease_s <= MAX_LEASE_S:
        raise SettingsError(f"lease_s = {lease_s} must be between 0 (never expires) and {MAX_LEASE_S}")


def check_deserializer(deserializer: object) -> None:
    """Raise SettingsError unless the deserializer is callable or None."""
    if deserializer is not None and not callable(deserializer):
        raise SettingsError(
            f"deserializer is not callable: {deserializer!r}",
            remedy="Pass a function that takes an Event, such as totalorder.payloads.json",
        )
    if is_async_def(deserializer):
        raise SettingsError(
            "deserializer cannot be `async def`: it is never awaited",
            remedy="Pass a regular function, or deserialize `event.value` in the handler",
        )


def check_positions(positions: object) -> None:
    """Raise SettingsError unless the value is a PositionStore or None."""
    if positions is not None and not isinstance(positions, PositionStore):
        raise SettingsError(
            f"positions is not a PositionStore: {positions!r}", remedy="Pass a store, such as SqlitePositions(path)"
        )


def check_callback(name: str, callback: object) -> None:
    """Raise SettingsError unless the callback is a synchronous function or None."""
    if callback is not None and not callable(callback):
        raise SettingsError(f"{name} is not callable: {callback!r}", remedy="Pass a function that takes one argument")
    if is_async_def(callback) or has_yield(callback):
        raise SettingsError(
            f"{name} cannot be `async def` or a generator: callbacks are never awaited or iterated",
            remedy=REGULAR_CALLBACK,
        )


def check_count(name: str, value: object) -> None:
    """Raise SettingsError unless the value is an integer of at least 1."""
    _check_whole(name, value)
    if not isinstance(value, int) or value < 1:
        raise SettingsError(f"{name} = {value} must be at least 1")


def check_seconds(name: str, value: object, *, zero: bool = False) -> None:
    """Raise SettingsError unless the value is a positive number. `zero` also allows 0."""
    if not isinstance(value, int | float) or isinstance(value, bool):
        raise SettingsError(f"{name} = {value!r} is not a number", remedy="Pass a number of seconds")
    if not (value >= 0 if zero else value > 0):
        raise SettingsError(f"{name} = {value} must be {'at least' if zero else 'more than'} 0")


def check_timeout(timeout_s: object) -> None:
    """Raise SettingsError unless the timeout is a number. A negative timeout is allowed and means 0."""
    # float comes first because checking an abstract class costs as much as delivering an event.
    if not isinstance(timeout_s, (float, Real)) or timeout_s != timeout_s:
        raise SettingsError(f"timeout_s = {timeout_s!r} is not a number", remedy="Pass a number of seconds")


def check_replica(replica_of: object, code_version: object) -> None:
    """Raise SettingsError unless receipts can carry these two options. Each may be None."""
    if replica_of is not None and not valid_id(replica_of):
        raise SettingsError(
            f"Invalid replica_of: {replica_of!r:.100}",
            remedy=f"Name the service with 1 to {MAX_ID_CHARS} letters, digits and the characters . _ : @ -",
        )
    if code_version is not None and not valid_code_version(code_version):
        raise SettingsError(
            f"Invalid code_version: {code_version!r:.100}",
            remedy=f"Pass a string of 1 to {MAX_CODE_VERSION_CHARS} printable characters, such as a commit's hash",
        )


def check_choice(name: str, value: object, *choices: str) -> None:
    """Raise SettingsError unless the value is one of `choices`."""
    if value not in choices:
        raise SettingsError(f"{name} = {value!r} is unknown", remedy=f"Use {' or '.join(map(repr, choices))}")


def checked_topics(topics: Iterable[str], argument: str = "topics") -> tuple[str, ...]:
    """Return the topics sorted and deduplicated. Raises SettingsError if the sequencer would reject them."""
    if isinstance(topics, str) or not isinstance(topics, Iterable):
        raise SettingsError(f"{argument} is not a list: {topics!r}", remedy="Pass a list of topic names")
    given = set(topics)
    for name in given:
        if not valid_topic(name):
            raise SettingsError(f"Invalid topic name: {name!r}", remedy="Use 1 to 255 characters")
    if not 0 < len(given) <= MAX_TOPICS_PER_SUBSCRIPTION:
        raise SettingsError(
            f"Invalid number of {argument}: got {len(given)}, but a subscription needs 1 to "
            f"{MAX_TOPICS_PER_SUBSCRIPTION}"
        )
    return tuple(sorted(given))


def checked_choice(who: str, topics: Iterable[str] | None, pattern: str | None, domain: str) -> TopicFilter:
    """Return the filter for `topics` or `pattern`. Raises SettingsError unless exactly one is given."""
    if (topics is None) == (pattern is None):
        given = "neither was" if topics is None else "both were"
        raise SettingsError(
            f"{who} needs either topics or a pattern, but {given} given", remedy="Pass exactly one of them"
        )
    if topics is not None:
        return TopicFilter(checked_topics(topics))
    if not isinstance(pattern, str):
        raise SettingsError(f"pattern = {pattern!r} is not a regular expression", remedy="Pass a string")
    try:
        return TopicFilter(pattern=pattern, domain=domain)
    except re.error as error:
        raise SettingsError(f"pattern = {pattern!r} is not a regular expression: {error}") from None


def _check_whole(name: str, value: object) -> None:
    if not isinstance(value, int) or isinstance(value, bool):
        raise SettingsError(f"{name} = {value!r} is not an integer")
