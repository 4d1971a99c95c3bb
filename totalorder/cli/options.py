"""Options and helpers that several commands share: parsing values, wait notices, SIGHUP and safe terminal output.

Use options as annotations: `def run(servers: BootstrapServers = DEFAULT_BOOTSTRAP_SERVERS, kafka: Kafka = None)`.
"""

import signal
import sys
from collections.abc import Callable
from contextlib import AbstractContextManager
from datetime import datetime
from types import FrameType
from typing import Annotated, Any

import typer

from totalorder.errors import SettingsError
from totalorder.wait_notice import when_long

DEFAULT_BOOTSTRAP_SERVERS = "localhost:9092"
DEFAULT_DOMAIN = "totalorder"

BootstrapServers = Annotated[
    str,
    typer.Option(
        "--bootstrap-servers",
        "-b",
        metavar="HOST:PORT,…",
        envvar="TOTALORDER_BOOTSTRAP_SERVERS",
        help="Kafka bootstrap servers.",
    ),
]
Domain = Annotated[
    str,
    typer.Option(
        "--domain", "-d", envvar="TOTALORDER_DOMAIN", help="The domain: a set of topics that share one order."
    ),
]
OnLost = Annotated[
    str,
    typer.Option(
        "--on-lost",
        metavar="fail|skip",
        help='When Kafka has deleted undelivered events: "fail", or "skip" them and print what was lost.',
    ),
]
Kafka = Annotated[
    list[str] | None,
    typer.Option(
        "--kafka", metavar="KEY=VALUE", help="A Kafka client setting, such as security.protocol=SSL. Repeatable."
    ),
]
ControlKeyFile = Annotated[
    str | None,
    typer.Option(
        "--control-key-file",
        metavar="FILE",
        envvar="TOTALORDER_CONTROL_KEY_FILE",
        help="File whose first line is the key for signing requests, if the domain requires signatures.",
    ),
]
Where = Annotated[
    str | None,
    typer.Option(
        "--where", metavar="CONDITION", help="Print only matching events, such as: amount > 100 AND region = 'EU'."
    ),
]
Json = Annotated[bool, typer.Option("--json", help="Print JSON, one value per line.")]


def pairs(option: str, given: list[str] | None, *, form: str = "KEY=VALUE", example: str = "") -> dict[str, str]:
    """Parses a repeatable KEY=VALUE option. Raises SettingsError, showing `example` if given, for other formats."""
    found: dict[str, str] = {}
    for pair in given or ():
        key, sign, value = pair.partition("=")
        if not sign or not key.strip():
            remedy = f"Write it like {option} {example}" if example else ""
            raise SettingsError(f"{option} {pair!r} is not {form}", remedy=remedy)
        found[key.strip()] = value
    return found


def kafka_settings(given: list[str] | None) -> dict[str, str]:
    """Parses the values of `--kafka KEY=VALUE`, removing any `kafka.` prefix from the keys."""
    plain = [pair.strip().removeprefix("kafka.") for pair in given or ()]
    found = pairs("--kafka", plain, example="security.protocol=SSL")
    return {key: value.strip() for key, value in found.items()}


def spark_settings(given: list[str] | None) -> dict[str, str]:
    """Parses the values of `--spark KEY=VALUE`."""
    found = pairs("--spark", given, example="spark.driver.memory=4g")
    return {key: value.strip() for key, value in found.items()}


def place_of(option: str, given: str, *words: str) -> Any:
    """Parses one of `words`, a position or a time. Raises SettingsError for anything else."""
    from totalorder.subscriber import Position

    if given in words:
        return given
    if "/" in given:
        return Position.parse(given)
    try:
        return datetime.fromisoformat(given).astimezone()
    except (ValueError, OverflowError):
        raise SettingsError(
            f"{option} {given!r} is unknown",
            remedy=f"Give {', '.join(words)}, a position that was printed, or a time such as 2026-11-30T18:00Z",
        ) from None


def on_hangup(handler: Callable[[int, FrameType | None], None]) -> None:
    """Installs a handler for SIGHUP, which a closed terminal sends, unless `nohup` has set it to be ignored."""
    if signal.getsignal(signal.SIGHUP) is not signal.SIG_IGN:
        signal.signal(signal.SIGHUP, handler)


def said_if_long(text: str) -> AbstractContextManager[None]:
    """Prints `text` to stderr once if the block takes long."""
    return when_long(lambda: print(text, file=sys.stderr, flush=True))


def printable(value: bytes) -> str:
    """Decodes bytes as one line of text, escaping control characters so that they cannot affect the terminal."""
    text = value.decode("utf-8", "backslashreplace")
    return "".join(char if char.isprintable() else char.encode("unicode_escape").decode() for char in text)
