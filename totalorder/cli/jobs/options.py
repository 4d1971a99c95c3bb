"""Options that the Spark job commands share, and help text that takes its defaults from the settings classes.

Like the command modules, it imports nothing heavy until a command runs.
"""

from collections.abc import Callable, Iterable, Mapping
from inspect import Parameter, Signature, signature
from pathlib import Path
from pkgutil import resolve_name
from typing import Annotated, Any

from typer import TyperException
from typer.core import TyperOption

from totalorder.cli.admin.metrics_options import JobMetricsHost, MetricsPort
from totalorder.cli.help import Command
from totalorder.cli.options import kafka_settings, option, pairs, spark_settings
from totalorder.errors import SettingsError

ConfigFile = Annotated[Path | None, option("--config -c", "TOML file with settings.  [default: none]")]
DryRun = Annotated[bool, option("--check", "Dry run: report what would be done.")]
_LEADING: dict[str, object] = {
    "config": ConfigFile,
    "domain": Annotated[str | None, option("--domain -d", "The domain: a set of topics that share one order.")],
    "bootstrap_servers": Annotated[
        str | None, option("--bootstrap-servers -b HOST:PORT,…", "Kafka bootstrap servers.")
    ],
    "topics": Annotated[str | None, option("--topics NAME,…", "The Kafka topics to order.  [required, or a pattern]")],
    "topic_pattern": Annotated[
        str | None,
        option("--pattern REGEX", "Regular expression for the whole name of an event topic.  [required, or topics]"),
    ],
    "topic_by": Annotated[
        str | None, option("--topic-by", 'Source of the pub/sub topic: "topic", "key" or "header:NAME".')
    ],
    "checkpoint_dir": Annotated[
        str | None, option("--checkpoint-dir", "Directory or URI of the job's state.  [required]")
    ],
    "min_subscriptions": Annotated[
        int | None,
        option("--min-subscriptions -m", "Subscriptions that must contain two topics for them to be ordered: 1 or 2."),
    ],
    "stamps_partitions": Annotated[
        int | None, option("--stamps-partitions", "Number of stamps partitions. Only `reshard` can change it later.")
    ],
    "keyframe_every": Annotated[
        int | None, option("--keyframe-every", "Events of a topic between stamps that carry all clock entries.")
    ],
}
"""Shared options, by the name of their setting. The help lists these before a command's own, and the others after."""
_TRAILING: dict[str, object] = {
    "broker_timeout_s": Annotated[
        float | None,
        option("--broker-timeout-s", "A broker that does not respond for this long counts as unreachable."),
    ],
    "standstill_timeout_s": Annotated[
        float | None, option("--stall-timeout-s", "Exit if the job is stalled for this long. It logs warnings first.")
    ],
    "master": Annotated[str | None, option("--master", "Spark master URL, unless spark-submit provides one.")],
    "log_format": Annotated[str | None, option("--log-format", 'Log format: "console" or "json".')],
    "metrics_port": MetricsPort,
    "metrics_host": JobMetricsHost,
    "replication_factor": Annotated[
        int | None,
        option(
            "--replication-factor",
            "Replication factor of the internal topics. -1 uses the broker's default.  "
            "[default: 3, or the number of brokers if lower]",
        ),
    ],
    "topic_configs": Annotated[
        list[str] | None,
        option(
            "--topic-config KEY=VALUE",
            "A Kafka config for creating the internal topics, such as segment.ms or positions.segment.ms. "
            "Repeatable.  [default: none]",
        ),
    ],
    "control_key_file": Annotated[
        str | None,
        option(
            "--control-key-file FILE",
            "File with control keys and public keys, one per line. Makes signatures mandatory.  [default: none]",
        ),
    ],
    "kafka": Annotated[
        list[str] | None, option("--kafka KEY=VALUE", "A Kafka client setting. Repeatable.  [default: none]")
    ],
    "kafka_config": Annotated[
        str | None, option("--kafka-config FILE", "Kafka client settings in a properties file.  [default: none]")
    ],
    "spark": Annotated[list[str] | None, option("--spark KEY=VALUE", "A Spark setting. Repeatable.  [default: none]")],
}
FLAG_OF = {
    "topic_pattern": "--pattern",
    "look_ms": "--sample-interval-ms",
    "idle_look_ms": "--idle-sample-interval-ms",
    "look_warn_ms": "--sample-warn-ms",
    "look_patience_ms": "--sample-timeout-ms",
    "standstill_timeout_s": "--stall-timeout-s",
}
"""The settings whose flag has another name."""
_SEQUENCER_MODELS = ("totalorder.config:Settings", "totalorder.config:TopicSettings")
_ALWAYS = ("domain", "bootstrap_servers", "kafka", "kafka_config")
SEQUENCER = (*_LEADING, "broker_timeout_s", "master", "control_key_file")
"""The settings of every command that stamps or checks as the sequencer does."""
SERVICE = ("log_format", "metrics_port", "metrics_host")
"""The settings of a command that runs until it is stopped."""


def shared_options(*names: str) -> Callable[[Callable[..., None]], Callable[..., None]]:
    """Adds the options of these settings, and those of the connection. The command receives them as `**shared`.

    A parameter of the command replaces the shared option of the same name.
    """

    def add(command: Callable[..., None]) -> Callable[..., None]:
        table, kind = _LEADING | _TRAILING, Parameter.KEYWORD_ONLY
        shared = {name: Parameter(name, kind, default=None, annotation=table[name]) for name in (*_ALWAYS, *names)}
        own = {name: one for name, one in signature(command).parameters.items() if one.kind is not one.VAR_KEYWORD}
        found = shared | own
        order = dict.fromkeys((*_LEADING, *own, *_TRAILING))
        parameters = [found[name].replace(kind=kind) for name in order if name in found]
        command.__signature__ = Signature(parameters)  # type: ignore[attr-defined]
        command.__annotations__ = {one.name: one.annotation for one in parameters}
        return command

    return add


def command_of(models: Iterable[str] = _SEQUENCER_MODELS, *, required: tuple[str, ...] = ()) -> type[Command]:
    """Returns a command class whose help shows the defaults of these settings classes, which only help imports.

    `required` names the settings whose defaults this command does not use.
    """

    class JobCommand(Command):
        def format_help(self, ctx: Any, formatter: Any) -> None:
            """Formats the help with the defaults added, and with the setting's name where the flag differs from it."""
            defaults = {name: default for model in models for name, default in _defaults(resolve_name(model)).items()}
            for parameter in self.params:
                if not isinstance(parameter, TyperOption) or parameter.name not in defaults:
                    continue
                notes = f"  [setting: {parameter.name}]" if parameter.name in FLAG_OF else ""
                if parameter.name in required:
                    notes += "  [required]"
                elif _is_shown(default := defaults[parameter.name]):
                    notes += f"  [default: {default}]"
                parameter.help = (parameter.help or "").removesuffix(notes) + notes  # it may have been shown before
            super().format_help(ctx, formatter)

        def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
            """Parses the flags. An unknown one gets its own error if an earlier release had it."""
            try:
                return super().parse_args(ctx, args)
            except TyperException as error:
                if flag := getattr(error, "option_name", None):
                    from totalorder.config import refuse_removed

                    refuse_removed({flag.removeprefix("--").replace("-", "_"): flag})
                raise

        def invoke(self, ctx: Any) -> Any:
            """Runs the command. Errors derive a flag from its setting's name, so this corrects those that differ."""
            try:
                return super().invoke(ctx)
            except SettingsError as error:
                for setting, flag in FLAG_OF.items():
                    derived = f"--{setting.replace('_', '-')}"
                    error.args = (str(error).replace(derived, flag),)
                raise

    return JobCommand


def _defaults(model: Any) -> dict[str, object]:
    """Returns the default of each setting, in words if no value has the same effect as leaving it unset."""
    return {**{name: field.default for name, field in model.model_fields.items()}, **getattr(model, "when_unset", {})}


def _is_shown(default: object) -> bool:
    """Returns whether to append this default. The help of a boolean flag states its default in words."""
    return isinstance(default, str | int | float) and not isinstance(default, bool)


def given_flags(values: Mapping[str, Any], *, without: Iterable[str]) -> dict[str, Any]:
    """Returns the settings that were given as flags, with KEY=VALUE options parsed. Raises SettingsError.

    `values` are a command's arguments, including its `**shared`.
    """
    flags = dict(values)
    flags |= flags.pop("shared", {})
    given = {key: value for key, value in flags.items() if key not in without and value is not None}
    for table, read in (("kafka", kafka_settings), ("spark", spark_settings)):
        if table in given:
            given[table] = read(given[table])
    if "topic_configs" in given:
        given["topic_configs"] = pairs("--topic-config", given["topic_configs"], example="max.message.bytes=2097152")
    if "replication_factor" in given:
        given["topic_settings"] = {"replication_factor": given.pop("replication_factor")}
    return given
