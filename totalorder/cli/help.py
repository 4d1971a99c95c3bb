"""Lays out help: commands grouped by task, and flags grouped by subject."""

import sys
from collections.abc import Mapping
from typing import Any

import typer
from typer.core import TyperCommand, TyperGroup

COMMAND_GROUPS = {
    "": {
        "Get started": "dev demo broker",
        "Publish and receive events": "publish subscribe read parked",
        "Run a domain": "check sequence sample pack status inspect",
        "Connect other systems": "export cdc relay edge sites",
        "Maintain a domain": "topics subscriptions service control-key trim recover reshard upgrade",
        "Audit and measure": "lineage trace audit sql catalog bench",
    },
    "bench": {
        "The sequencer": "job kernel scale partitions growth bytes order start peers",
        "Delivery": "latency rates subscriber",
        "Other components": "export cdc lineage relay edge federation",
        "Experiments from the papers": "figures sites scribe replication epto",
    },
}

_MAX_UNGROUPED_FLAGS = 14
_FLAG_GROUPS = {
    "Ordering": "topic-by topic-order min-subscriptions stamps-partitions keyframe-every",
    "Offset sampling": "sample-interval-ms idle-sample-interval-ms sample-warn-ms sample-timeout-ms heartbeat-ms "
    "topic-poll-s",
    "Subscription": "initial new end standby lease start-timeout receipts",
    "Failures": "on-lost bookmarks on-data-loss on-topic-deleted unroutable broker-timeout-s stall-timeout-s",
    "Sites": "federation site home",
    "Spark": "master spark trigger-ms max-events-per-batch fast-checkpoint-fs",
    "Kafka": "kafka kafka-config client replication-factor topic-config",
    "Security": "control-key-file former-key-file jwks audience issuer clock-skew-s public origin tls-cert tls-key",
    "Logs and metrics": "log-format verbose metrics-port metrics-host",
}
"""The groups of a long command. A flag that is in no group counts as common, and comes first."""
_OWN_FLAG_GROUPS = {
    "bench rates": {"Backlog": "events linger-ms"},
    "reshard": {"New layout": "stamps-partitions"},
    "lineage": {"Compaction": "compact auto-compact retention-days delete-before"},
    "read": {"Relays": "relay token-file"},
    "audit": {"Range": "incremental acknowledge from until"},
    "export": {
        "Output topic": "partitions partition-by commit-interval-ms replication-factor to-config "
        "to-bootstrap-servers to-kafka to-kafka-config",
        "Change data capture": "cdc skip exclude-table resync",
        "Regions": "database catch-up-from peer",
    },
    "cdc apply": {"Tables": "table exclude-table exclude-column foreign-keys", "Repair": "adopt resync skip"},
    "relay": {
        "Capacity": "history-mb replays max-clients drain-s reuse-port",
        "Leaf relay": "upstream where upstream-token-file upstream-ca",
        "Mesh": "peer-listen peer-advertise join peer-cert peer-key peer-ca replaces",
    },
    "edge run": {
        "Input and output": "topic json-input receipts publish-only exit-at-eof start hold",
        "Uplink": "uplink forget-uplink bootstrap-servers kafka kafka-config",
    },
}
"""Groups of one command. They take precedence over the shared ones."""

Row = tuple[str, str]


class Command(TyperCommand):
    """A command whose help groups its flags."""

    def format_options(self, ctx: Any, formatter: Any) -> None:
        """Writes the arguments and flags."""
        _write_parameters(ctx, formatter)


class Group(TyperGroup):
    """A command whose help groups its subcommands, and wraps their summaries instead of truncating them."""

    def format_options(self, ctx: Any, formatter: Any) -> None:
        """Writes the flags and subcommands."""
        _write_parameters(ctx, formatter)
        width = max(map(len, self.commands))
        rows = {
            name: (name.ljust(width), command.get_short_help_str(sys.maxsize))
            for name, command in self.commands.items()
            if not command.hidden
        }
        _write_groups(formatter, rows, COMMAND_GROUPS.get(command_name(ctx), {}), rest="Commands")


def use_grouped_help(app: typer.Typer) -> None:
    """Applies the layout to `app` and everything that is registered with it."""
    app.info.cls = Group
    for command in app.registered_commands:
        if command.cls is TyperCommand:
            command.cls = Command
    for group in app.registered_groups:
        if group.typer_instance is not None:
            use_grouped_help(group.typer_instance)


def command_name(context: Any) -> str:
    """Returns the words after `totalorder`, such as "cdc apply"."""
    return f"{command_name(context.parent)} {context.info_name}".strip() if context.parent else ""


def _write_parameters(context: Any, formatter: Any) -> None:
    arguments: dict[str, Row] = {}
    flags: dict[str, Row] = {}
    for parameter in context.command.get_params(context):
        if row := parameter.get_help_record(context):
            rows = arguments if parameter.param_type_name == "argument" else flags
            rows[parameter.opts[0].removeprefix("--")] = row
    groups = _OWN_FLAG_GROUPS.get(command_name(context), {}) | _FLAG_GROUPS
    _write_groups(formatter, arguments, {}, rest="Arguments")
    _write_groups(formatter, flags, groups if len(flags) > _MAX_UNGROUPED_FLAGS else {}, rest="Options")


def _write_groups(formatter: Any, rows: Mapping[str, Row], groups: Mapping[str, str], *, rest: str) -> None:
    """Writes the rows that are in no group under the title `rest`, and then each group."""
    left = dict(rows)
    grouped = {title: [left.pop(name) for name in names.split() if name in left] for title, names in groups.items()}
    for title, section in {rest: list(left.values()), **grouped}.items():
        if section:
            with formatter.section(title):
                formatter.write_dl(section)
