"""The Kafka permissions that each role needs, and the commands that grant them. It does no I/O."""

import re
import shlex
from collections.abc import Collection, Iterator, Mapping
from typing import Any, NamedTuple

from totalorder.config import Settings
from totalorder.errors import PreflightFailed
from totalorder.sequencer.wire.names import DomainTopics

READ, WRITE, DELETE, CREATE, DESCRIBE_CONFIGS = "Read", "Write", "Delete", "Create", "DescribeConfigs"


class MissingPermission(PreflightFailed):
    """ACLs hide a topic or its configs from this user."""


class Acl(NamedTuple):
    """Operations that a role needs on some topics. Each of Read and Write includes Describe."""

    operations: tuple[str, ...]
    topics: tuple[str, ...]

    @property
    def _flag(self) -> str:
        return "--topic"

    def command(self, principal: str) -> str:
        """Returns the command that grants them, without the options that connect it to a cluster."""
        words = [
            *(f"--operation {name}" for name in self.operations),
            *(f"{self._flag} {shlex.quote(name)}" for name in self.topics),
        ]
        return " ".join([f"kafka-acls.sh --add --allow-principal {principal}", *words])


class TransactionalIdAcl(Acl):
    """An Acl whose `topics` are transactional ids."""

    __slots__ = ()
    _flag = "--transactional-id"

    def _asdict(self) -> dict[str, Any]:
        return {"operations": self.operations, "topics": (), "transactional_ids": self.topics}


class GroupAcl(Acl):
    """An Acl whose `topics` are consumer groups."""

    __slots__ = ()
    _flag = "--group"

    def _asdict(self) -> dict[str, Any]:
        return {"operations": self.operations, "topics": (), "groups": self.topics}


def acls(settings: Settings, events: Collection[str], missing: Collection[str] = ()) -> dict[str, list[Acl]]:
    """Returns the ACLs of each role. `events` are the event topics, and `missing` the own topics to be created."""
    own = settings.own_topics
    # The first service creates its topic later, and a job that may not describe it would never notice.
    read = tuple(sorted({*events, own.services}))
    # With keys or headers, a subscriber reads every Kafka topic of the domain.
    subscribed = tuple(name for name in read if name != own.services or settings.topic_by != "topic")
    roles = {
        "sequencer": [
            Acl((READ, DESCRIBE_CONFIGS), read),
            Acl((READ, WRITE, DESCRIBE_CONFIGS), (own.control, own.stamps, own.grants, own.cuts, own.slices)),
            Acl((READ, WRITE, DELETE, DESCRIBE_CONFIGS), (own.state,)),
            Acl(("Describe", DESCRIBE_CONFIGS), (own.positions, own.receipts)),
            Acl((CREATE,), tuple(sorted(missing))),
        ],
        "sampler": [Acl(("Describe",), (*read, own.control)), Acl((READ, WRITE), (own.slices,))],
        "subscriber": [
            # Without DescribeConfigs, a subscriber cannot distinguish compaction from other gaps in a log.
            Acl((READ, DESCRIBE_CONFIGS), subscribed),
            Acl((READ,), (own.stamps, own.grants, own.positions, own.cuts)),
            Acl((WRITE,), (own.control, own.positions, own.receipts)),
        ],
        # These are in addition to a subscriber's. It can do without the control topic.
        "live-subscriber": [Acl((READ,), (own.slices, own.control))],
        "lineage": [Acl((READ,), (*read, own.stamps, own.grants, own.cuts, own.receipts))],
    }
    return {role: [acl for acl in found if acl.topics] for role, found in roles.items()}


def service_acls(names: DomainTopics) -> list[Acl]:
    """Returns what a service's worker needs, in addition to a live subscriber's ACLs. Only the first needs Create."""
    return [Acl((CREATE, READ, WRITE), (names.services, names.history))]


def export_acls(target: str) -> list[Acl]:
    """Returns what an export needs on the cluster of its ordered topic, in addition to a live subscriber's ACLs."""
    position = f"{target}.position"
    return [Acl((CREATE, READ, WRITE, DESCRIBE_CONFIGS), (target, position)), TransactionalIdAcl((WRITE,), (position,))]


def lacking(needed: Collection[Acl], allowed: Mapping[str, Collection[str] | None]) -> Iterator[Acl]:
    """Yields the needed ACLs that a user lacks. `allowed` has the broker's names of the operations on each topic.

    A topic that is not in `allowed`, or whose operations are unknown, is not checked.
    """
    for acl in needed:
        groups: dict[tuple[str, ...], list[str]] = {}
        for topic in acl.topics:
            if (found := allowed.get(topic)) is not None:
                absent = tuple(name for name in acl.operations if _broker_name(name) not in found)
                groups.setdefault(absent, []).append(topic)
        yield from (Acl(absent, tuple(topics)) for absent, topics in groups.items() if absent)


def _broker_name(operation: str) -> str:
    return re.sub(r"(?<=[a-z])(?=[A-Z])", "_", operation).upper()
