"""Gives all commands the same handling of paths and Kafka settings, so that no command can leave it out.

Every path option expands `~`. Every command with `--kafka` also takes `--kafka-config`, TOTALORDER_KAFKA_CONFIG and
TOTALORDER_KAFKA. The jobs declare `--kafka-config` themselves, because their settings file can name it too.
A parameter whose default is a `Cluster` or a `Connection` becomes one option for each field.
"""

import functools
import inspect
import json
import os
from collections.abc import Callable
from dataclasses import fields
from pathlib import Path
from typing import Annotated, Any

import typer

from totalorder.cli.options import Cluster, option
from totalorder.common.user_input import user_path
from totalorder.errors import SettingsError

_VARIABLE, _FILE_VARIABLE = "TOTALORDER_KAFKA", "TOTALORDER_KAFKA_CONFIG"
_SERVERS = "bootstrap_servers"
_KafkaConfig = Annotated[
    str | None, option("--kafka-config FILE", "Kafka client settings in a properties file.", envvar=_FILE_VARIABLE)
]


def add_shared_options(app: typer.Typer) -> None:
    """Wraps the function of every command and group that is registered with `app`."""
    for command in (*app.registered_commands, app.registered_callback):
        if command is not None and inspect.isfunction(command.callback):
            command.callback = _wrapped(command.callback)
    for group in app.registered_groups:
        if group.typer_instance is not None:
            add_shared_options(group.typer_instance)


def _wrapped(function: Callable[..., Any]) -> Callable[..., Any]:
    signature = inspect.signature(function, eval_str=True)
    names: dict[str, inspect.Parameter] = {}
    groups: dict[str, type[Cluster]] = {}
    for name, found in signature.parameters.items():
        if isinstance(found.default, Cluster):
            groups[name] = type(found.default)
            names.update(inspect.signature(groups[name]).parameters)
        else:
            names[name] = found

    adds_file = "kafka" in names and "kafka_config" not in names
    own_context = next((name for name, found in names.items() if found.annotation is typer.Context), None)

    @functools.wraps(function)
    def run(**values: Any) -> Any:
        if adds_file:
            context = values[own_context] if own_context else values.pop("context")
            _complete_kafka(values, values.pop("kafka_config"), context)
        for name, group in groups.items():
            values[name] = group(**{field.name: values.pop(field.name) for field in fields(group)})
        return function(**{name: _expanded(value) for name, value in values.items()})

    if adds_file:
        parameters = [found.replace(kind=found.KEYWORD_ONLY) for found in names.values()]
        added = {"kafka_config": _KafkaConfig} | ({} if own_context else {"context": typer.Context})
        after = list(names).index("kafka") + 1
        parameters[after:after] = [
            inspect.Parameter(name, inspect.Parameter.KEYWORD_ONLY, default=None, annotation=annotation)
            for name, annotation in added.items()
        ]
        run.__signature__ = signature.replace(parameters=parameters)  # type: ignore[attr-defined]
        run.__annotations__ = {found.name: found.annotation for found in parameters}
    return run


def _expanded(value: object) -> object:
    if isinstance(value, list):
        return [_expanded(item) for item in value]
    return user_path(value) if isinstance(value, Path) else value


def _complete_kafka(values: dict[str, Any], path: str | None, context: typer.Context) -> None:
    """Adds the file and the variable to `--kafka`. Flags override variables, and each overrides the file it names."""
    settings = _from_variable()
    if path:
        from totalorder.kafka.properties import read_properties

        found, is_flag = read_properties(path), _source(context, "kafka_config") == "COMMANDLINE"
        settings = settings | found.kafka if is_flag else found.kafka | settings
        weaker = ("DEFAULT", "ENVIRONMENT") if is_flag else ("DEFAULT",)
        if found.bootstrap_servers and _source(context, _SERVERS) in weaker:
            values[_SERVERS] = found.bootstrap_servers
    if settings:
        values["kafka"] = [*(f"{name}={value}" for name, value in settings.items()), *(values["kafka"] or ())]


def _source(context: typer.Context, name: str) -> str | None:
    source = context.get_parameter_source(name)
    return source.name if source else None


def _from_variable() -> dict[str, str]:
    """Reads TOTALORDER_KAFKA, and variables such as TOTALORDER_KAFKA__RETRIES, as the jobs do."""
    variables = {name.upper(): value for name, value in os.environ.items()}
    try:
        table = json.loads(variables.get(_VARIABLE) or "{}")
    except ValueError, RecursionError:
        table = None
    if not isinstance(table, dict) or not all(isinstance(value, str | int | float) for value in table.values()):
        raise SettingsError(
            f"{_VARIABLE} is not a JSON table of names and values",
            remedy='In the environment, write a table as {"name": "value"}',
        )
    single = f"{_VARIABLE}__"
    table |= {name.removeprefix(single).lower(): value for name, value in variables.items() if name.startswith(single)}
    return {
        name.removeprefix("kafka."): value if isinstance(value, str) else json.dumps(value)
        for name, value in table.items()
    }
