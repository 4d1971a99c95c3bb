"""`totalorder topics`: lists and creates Kafka topics."""

import json
from dataclasses import asdict, dataclass
from typing import TYPE_CHECKING, Annotated

import typer

from totalorder.cli.admin import repair, retire
from totalorder.cli.options import DEFAULT_CLUSTER, Cluster, Json, option
from totalorder.errors import Error, SettingsError

if TYPE_CHECKING:
    from totalorder.kafka.kafka_python.admin import Admin


@dataclass(frozen=True, kw_only=True)
class Topic:
    """A Kafka topic with its offsets by partition.

    `end_offsets` are the last stable offsets: records in or after an open transaction are not readable yet.
    """

    name: str
    partitions: int
    start_offsets: list[int]
    end_offsets: list[int]
    cleanup_policy: str


def register(app: typer.Typer) -> None:
    """Add the command and its subcommands."""
    group = typer.Typer(rich_markup_mode=None)
    group.callback(invoke_without_command=True)(run)
    retire.register(group)
    repair.register(group)
    app.add_typer(group, name="topics", help="List, create, repair or retire Kafka topics.")


def run(
    context: typer.Context,
    create: Annotated[list[str] | None, option("--create NAME[:PARTITIONS]", "Create this topic. Repeatable.")] = None,
    everything: Annotated[bool, option("--all", "List Kafka's internal topics too.")] = False,
    cluster: Cluster = DEFAULT_CLUSTER,
    as_json: Json = False,
) -> None:
    """Creates the requested topics, then lists all topics."""
    if context.invoked_subcommand is not None:
        return
    wanted = dict(_name_and_partitions(text) for text in create or ())
    with cluster.admin() as admin:
        if wanted:
            _create(admin, wanted)
        topics = _describe(admin, internal=everything)
    if as_json:
        for topic in topics:
            print(json.dumps(asdict(topic) | {"created": topic.name in wanted}))
    else:
        for name, partitions in wanted.items():
            print(f"Created {name} with {partitions} partition{'' if partitions == 1 else 's'}.")
        _show(topics, cluster.bootstrap_servers)


def _name_and_partitions(text: str) -> tuple[str, int]:
    name, sign, number = text.partition(":")
    if not name or (sign and not (number.isdecimal() and int(number) > 0)):
        raise SettingsError(f"--create {text!r} is not NAME or NAME:PARTITIONS", remedy="Write it like orders:4.")
    return name, int(number) if sign else 1


def _create(admin: "Admin", wanted: dict[str, int]) -> None:
    from totalorder.kafka.kafka_python.topic_creation import NewTopic, create

    present = sorted(wanted.keys() & set(admin.list_topics()))
    if present:
        raise Error(f"Topic already exists: {', '.join(present)}", remedy="Remove it from --create.")
    create(admin, (NewTopic(name=name, partitions=partitions) for name, partitions in wanted.items()))


def _describe(admin: "Admin", *, internal: bool) -> list[Topic]:
    from totalorder.kafka.kafka_python.admin import EARLIEST, LATEST, offsets, topic_configs

    partitions = {
        topic["name"]: sorted(partition["partition_index"] for partition in topic["partitions"])
        for topic in admin.describe_topics()
        if internal or not topic["is_internal"]
    }
    asked = [(name, number) for name, numbers in partitions.items() for number in numbers]
    starts, ends = offsets(admin, asked, EARLIEST), offsets(admin, asked, LATEST, committed=True)
    configs = topic_configs(admin, partitions, ["cleanup.policy"])
    return [
        Topic(
            name=name,
            partitions=len(numbers),
            start_offsets=[starts[name, number] for number in numbers],
            end_offsets=[ends[name, number] for number in numbers],
            cleanup_policy=configs[name]["cleanup.policy"],
        )
        for name, numbers in sorted(partitions.items())
    ]


def _show(topics: list[Topic], bootstrap_servers: str) -> None:
    from rich.console import Console
    from rich.table import Table

    table = Table(title=f"Topics of {bootstrap_servers}", title_justify="left")
    table.add_column("topic")
    for heading in ("partitions", "offsets kept", "end offsets"):
        table.add_column(heading, justify="right")
    table.add_column("cleanup")
    for topic in topics:
        kept = sum(topic.end_offsets) - sum(topic.start_offsets)
        ends = " ".join(map(str, topic.end_offsets))
        table.add_row(topic.name, str(topic.partitions), f"{kept:,}", ends, topic.cleanup_policy)
    Console().print(table if topics else f"No topics on {bootstrap_servers} yet.")
