"""Validates the choice of tables, and the topics that hold their records."""

import re
from collections.abc import Iterable, Iterator, Mapping, Sequence

from totalorder.cdc.assembly.assembler import topics_of
from totalorder.cdc.assembly.choice import Choice
from totalorder.cdc.assembly.records import topic_of
from totalorder.errors import SettingsError
from totalorder.kafka.transport import Transport
from totalorder.subscriber.reading.topic_filter import TopicFilter

_EXAMPLE = 'Map each connector\'s topic prefix to its tables, as in {"shop": ["public.orders"]}'


def names(argument: str, values: object) -> list[str]:
    """Return the distinct strings of an argument. Raises SettingsError if it is anything else."""
    found = list(values) if isinstance(values, Iterable) and not isinstance(values, str | bytes) else None
    if found is None or not all(isinstance(each, str) and each for each in found):
        raise SettingsError(f"Invalid {argument}: {values!r:.200}", remedy="Pass a list of strings")
    return list(dict.fromkeys(found))


def checked_tables(tables: object, also: Sequence[str] = ()) -> dict[str, list[str]]:
    """Return the chosen tables of each prefix. Raises SettingsError."""
    if not isinstance(tables, Mapping) or not tables:
        raise SettingsError(f"Invalid tables: {tables!r:.200}", remedy=_EXAMPLE)
    chosen = {prefix: names(f"tables of {prefix!r}", tables[prefix]) for prefix in names("prefixes", tables)}
    for prefix, listed in chosen.items():
        if not listed:
            raise SettingsError(f"No tables are chosen for the prefix {prefix!r}", remedy=_EXAMPLE)
        check_schemas(listed)
    topics = [*topics_of(chosen), *also]
    if len(set(topics)) < len(topics):
        twice = next(topic for topic in topics if topics.count(topic) > 1)
        raise SettingsError(
            f"Topic {twice!r} is chosen twice", remedy="A topic must belong to one table, or else be listed in `also`"
        )
    return chosen


def check_schemas(tables: Iterable[str]) -> None:
    """Raise SettingsError if a name cannot match a table, because it lacks the schema."""
    for table in tables:
        if "." not in table and not table.startswith("*"):
            raise SettingsError(f"Table {table!r} has no schema", remedy=f"Write it as 'public.{table}'")


def subscribed(tables: Mapping[str, Sequence[str]], exclude: Sequence[str], also: Sequence[str]) -> TopicFilter:
    """Return the topics to read. Those that a wildcard covers are not listed, so that standbys agree on them."""
    choices = {prefix: Choice(chosen, exclude) for prefix, chosen in tables.items()}
    patterns = [choice.pattern(prefix) for prefix, choice in choices.items() if choice.wildcards]
    topics = [name for name in (*topics_of(tables), *also) if not any(re.fullmatch(each, name) for each in patterns)]
    return TopicFilter(tuple(topics), "|".join([*patterns, *map(re.escape, sorted(topics))]) if patterns else None)


def topic_problems(transport: Transport, tables: Mapping[str, Sequence[str]]) -> Iterator[str]:
    """Describe each existing topic that would lose or reorder records, with the remedy."""
    for prefix, chosen in tables.items():
        for name in ("transaction", "notification", *Choice(chosen).listed):
            topic = topic_of(prefix, name)
            count = transport.partitions(topic)
            if count > 1 and name not in chosen:
                yield f"Topic {topic} has {count} partitions, so its records have no order. Recreate it with one"
            if count and "compact" in (transport.cleanup(topic) or ()):
                yield f"Topic {topic} is compacted, which removes records that END counts. Set cleanup.policy=delete"
