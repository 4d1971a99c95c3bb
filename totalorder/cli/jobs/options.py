"""Options that the Spark job commands share, and help text that takes its defaults from the settings classes.

Like the command modules, it imports nothing heavy until a command runs.
"""

from collections.abc import Callable, Iterable, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer
from typer.core import TyperOption

from totalorder.cli.help import FORMER_FLAGS, Command
from totalorder.cli.options import kafka_settings, pairs, spark_settings
from totalorder.errors import SettingsError

if TYPE_CHECKING:
    from pydantic import BaseModel

ConfigFile = Annotated[Path | None, typer.Option("--config", "-c", help="TOML file with settings.  [default: none]")]
JobDomain = Annotated[
    str | None, typer.Option("--domain", "-d", help="The domain: a set of topics that share one order.")
]
JobServers = Annotated[
    str | None, typer.Option("--bootstrap-servers", "-b", metavar="HOST:PORT,…", help="Kafka bootstrap servers.")
]
EventTopics = Annotated[
    str | None, typer.Option("--topics", metavar="NAME,…", help="The Kafka topics to order.  [required, or a pattern]")
]
TopicPattern = Annotated[
    str | None,
    typer.Option(
        "--pattern",
        "--topic-pattern",
        metavar="REGEX",
        help="Regular expression for the whole name of an event topic.  [required, or topics]",
    ),
]
TopicBy = Annotated[
    str | None, typer.Option("--topic-by", help='Source of the pub/sub topic: "topic", "key" or "header:NAME".')
]
MinSubscriptions = Annotated[
    int | None,
    typer.Option(
        "--min-subscriptions", "-m", help="Subscriptions that must contain two topics for them to be ordered: 1 or 2."
    ),
]
StampsPartitions = Annotated[
    int | None,
    typer.Option("--stamps-partitions", help="Number of stamps partitions. Only `reshard` can change it later."),
]
KeyframeEvery = Annotated[
    int | None, typer.Option("--keyframe-every", help="Events of a topic between stamps that carry all clock entries.")
]
BrokerTimeout = Annotated[
    float | None,
    typer.Option("--broker-timeout-s", help="A broker that does not respond for this long counts as unreachable."),
]
StandstillTimeout = Annotated[
    float | None,
    typer.Option(
        "--stall-timeout-s",
        "--standstill-timeout-s",
        help="Exit if the job is stalled for this long. It logs warnings first.",
    ),
]
JobControlKeyFile = Annotated[
    str | None,
    typer.Option(
        "--control-key-file",
        metavar="FILE",
        help="File with control keys and public keys, one per line. Makes signatures mandatory.  [default: none]",
    ),
]
Master = Annotated[str | None, typer.Option("--master", help="Spark master URL, unless spark-submit provides one.")]
LogFormat = Annotated[str | None, typer.Option("--log-format", help='Log format: "console" or "json".')]
JobKafka = Annotated[
    list[str] | None,
    typer.Option("--kafka", metavar="KEY=VALUE", help="A Kafka client setting. Repeatable.  [default: none]"),
]
JobKafkaConfig = Annotated[
    str | None,
    typer.Option("--kafka-config", metavar="FILE", help="Kafka client settings in a properties file.  [default: none]"),
]
ReplicationFactor = Annotated[
    int | None,
    typer.Option(
        "--replication-factor",
        help="Replication factor of the internal topics. -1 uses the broker's default.  "
        "[default: 3, or the number of brokers if lower]",
    ),
]
TopicConfigs = Annotated[
    list[str] | None,
    typer.Option(
        "--topic-config",
        metavar="KEY=VALUE",
        help="A Kafka config for creating the internal topics, such as segment.ms or positions.segment.ms. "
        "Repeatable.  [default: none]",
    ),
]
JobSpark = Annotated[
    list[str] | None,
    typer.Option("--spark", metavar="KEY=VALUE", help="A Spark setting. Repeatable.  [default: none]"),
]


def command_of(models: Callable[[], Iterable[type["BaseModel"]]], *, required: tuple[str, ...] = ()) -> type[Command]:
    """Returns a command class whose help shows the defaults of these settings. The models are loaded only for help.

    `required` names the settings whose defaults this command does not use.
    """

    class JobCommand(Command):
        def format_help(self, ctx: Any, formatter: Any) -> None:
            """Formats the help with the defaults added, and with the setting's name for each renamed flag."""
            fields = {name: field for model in models() for name, field in model.model_fields.items()}
            for option in self.params:
                field = fields.get(option.name or "")
                if not isinstance(option, TyperOption) or field is None:
                    continue
                if FORMER_FLAGS.keys() & option.opts:
                    option.help = f"{option.help}  [setting: {option.name}]"
                if option.name in required:
                    option.help = f"{option.help}  [required]"
                elif _is_shown(field.default):
                    option.help = f"{option.help}  [default: {field.default}]"
            super().format_help(ctx, formatter)

        def invoke(self, ctx: Any) -> Any:
            """Runs the command. Errors derive a flag from its setting's name, so this corrects the renamed ones."""
            try:
                return super().invoke(ctx)
            except SettingsError as error:
                for former, current in FORMER_FLAGS.items():
                    error.args = (str(error).replace(former, current),)
                raise

    return JobCommand


def _is_shown(default: object) -> bool:
    """Returns whether to append this default. The help of a boolean flag states its default in words."""
    return isinstance(default, str | int | float) and not isinstance(default, bool)


def given_flags(values: Mapping[str, Any], *, without: Iterable[str]) -> dict[str, Any]:
    """Returns the settings that were given as flags, with KEY=VALUE options parsed. Raises SettingsError."""
    given = {key: value for key, value in values.items() if key not in without and value is not None}
    for table, read in (("kafka", kafka_settings), ("spark", spark_settings)):
        if table in given:
            given[table] = read(given[table])
    if given.get("log_format") == "text":
        given["log_format"] = "console"
    if "topic_configs" in given:
        given["topic_configs"] = pairs("--topic-config", given["topic_configs"], example="max.message.bytes=2097152")
    if "replication_factor" in given:
        given["topic_settings"] = {"replication_factor": given.pop("replication_factor")}
    return given
