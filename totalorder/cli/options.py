"""Options and helpers that several commands share: parsing values, wait notices, signals and safe terminal output.

Use options as annotations: `def run(connection: Connection = DEFAULT_CONNECTION, as_json: Json = False)`.
"""

import gc
import json
import logging
import re
import signal
import sys
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, closing, contextmanager
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from types import FrameType
from typing import TYPE_CHECKING, Annotated, Any

import typer

from totalorder.common.user_input import expand_locations
from totalorder.common.wait_notice import when_long
from totalorder.errors import SettingsError

if TYPE_CHECKING:
    from totalorder.kafka.factory import Client
    from totalorder.kafka.kafka_python.admin import Admin
    from totalorder.kafka.transport import Transport

DEFAULT_BOOTSTRAP_SERVERS = "localhost:9092"
DEFAULT_DOMAIN = "totalorder"

_EPOCH_TIME = re.compile(r"(?P<ms>\d{13})|(?P<s>1\d{9})(?:\.(?P<fraction>\d{1,9}))?")
"""Seconds from 2033 on are left out, because 2026113018 could also be a date and an hour."""
_AMBIGUOUS_TIME = re.compile(r"\d{9,}(?:\.\d+)?|\d{1,4}/\d\d?/\d{1,4}(?:[ T].*)?")
_CONTROLS = re.compile(r"[\x00-\x08\x0b-\x1f\x7f-\x9f\u2028-\u202e\u2066-\u2069]")
"""Characters that control a terminal or the direction of text, except tab and line feed."""


def option(usage: str, text: str, **settings: Any) -> Any:
    """Declares an option with the help `text`. `settings` are further arguments of `typer.Option`, such as `min`.

    `usage` has the flags and, optionally, the placeholder that help shows for the value: "--port -p PORT".
    """
    flags = usage.split()
    metavar = None if flags[-1].startswith("-") else flags.pop()
    return typer.Option(*flags, metavar=metavar, help=text, **settings)


BootstrapServers = Annotated[
    str, option("--bootstrap-servers -b HOST:PORT,…", "Kafka bootstrap servers.", envvar="TOTALORDER_BOOTSTRAP_SERVERS")
]
Domain = Annotated[
    str, option("--domain -d", "The domain: a set of topics that share one order.", envvar="TOTALORDER_DOMAIN")
]
OnLost = Annotated[
    str,
    option(
        "--on-lost fail|skip",
        'When Kafka has deleted undelivered events: "fail", or "skip" them and print what was lost.',
    ),
]
Kafka = Annotated[
    list[str] | None, option("--kafka KEY=VALUE", "A Kafka client setting, such as security.protocol=SSL. Repeatable.")
]
ControlKeyFile = Annotated[
    str | None,
    option(
        "--control-key-file FILE",
        "File whose first line is the key for signing requests, if the domain requires signatures.",
        envvar="TOTALORDER_CONTROL_KEY_FILE",
    ),
]
Where = Annotated[
    str | None, option("--where CONDITION", "Print only matching events, such as: amount > 100 AND region = 'EU'.")
]
ClientName = Annotated[
    str, option("--client kafka-python|confluent", 'The Kafka client. confluent needs the extra "confluent".')
]
Standby = Annotated[bool, option("--standby", "Wait while another --standby process holds the id, and then take over.")]
Lease = Annotated[
    int, option("--lease SECONDS", "The subscription expires if it is not renewed for this long. 0 means never.", min=0)
]
StartTimeout = Annotated[float, option("--start-timeout SECONDS", "Wait this long for the sequencer.", min=0.1)]
ResponseTimeout = Annotated[float, option("--timeout SECONDS", "Wait this long for the sequencer.", min=0)]
Receipts = Annotated[bool, option("--receipts/--no-receipts", "Write delivery receipts, which audits use.")]
Json = Annotated[bool, option("--json", "Print JSON, one value per line.")]


@dataclass(frozen=True, kw_only=True)
class Cluster:
    """The options for reaching Kafka. A command's parameter of this type stands for all of them (see `shared`)."""

    bootstrap_servers: BootstrapServers = DEFAULT_BOOTSTRAP_SERVERS
    kafka: Kafka = None

    @property
    def settings(self) -> dict[str, str]:
        """The parsed `--kafka`. Raises SettingsError."""
        return kafka_settings(self.kafka)

    def transport(self, client: "Client" = "kafka-python") -> "AbstractContextManager[Transport]":
        """Returns a transport for one block."""
        from totalorder.kafka.factory import transport_of

        return closing(transport_of(client)(self.bootstrap_servers, self.settings))

    @contextmanager
    def admin(self) -> "Iterator[Admin]":
        """Yields an admin client, and translates kafka-python's errors in the block."""
        from totalorder.kafka.kafka_python import clients

        servers = self.bootstrap_servers
        with clients.kafka_errors(servers), clients.admin(servers, self.settings) as admin:
            yield admin


@dataclass(frozen=True)
class Connection(Cluster):
    """The options for reaching a domain. Help lists `--domain` first, because the other fields are keyword-only."""

    domain: Domain = DEFAULT_DOMAIN

    @property
    def arguments(self) -> dict[str, Any]:
        """The options as the keyword arguments of a Subscriber. Raises SettingsError."""
        return {"domain": self.domain, "bootstrap_servers": self.bootstrap_servers, "kafka": self.settings}


DEFAULT_CLUSTER = Cluster()
DEFAULT_CONNECTION = Connection()


def pairs(flag: str, given: list[str] | None, *, form: str = "KEY=VALUE", example: str = "") -> dict[str, str]:
    """Parses a repeatable KEY=VALUE option. Raises SettingsError, showing `example` if given, for other formats."""
    found: dict[str, str] = {}
    for pair in given or ():
        key, sign, value = pair.partition("=")
        if not sign or not key.strip():
            remedy = f"Write it like {flag} {example}" if example else ""
            raise SettingsError(f"{flag} {pair!r} is not {form}", remedy=remedy)
        found[key.strip()] = value
    return found


def kafka_settings(given: list[str] | None) -> dict[str, str]:
    """Parses the values of `--kafka KEY=VALUE`, removing any `kafka.` prefix from the keys."""
    plain = [pair.strip().removeprefix("kafka.") for pair in given or ()]
    found = pairs("--kafka", plain, example="security.protocol=SSL")
    return expand_locations({key: value.strip() for key, value in found.items()})


def spark_settings(given: list[str] | None) -> dict[str, str]:
    """Parses the values of `--spark KEY=VALUE`."""
    found = pairs("--spark", given, example="spark.driver.memory=4g")
    return {key: value.strip() for key, value in found.items()}


def place_of(flag: str, given: str, *words: str) -> Any:
    """Parses one of `words`, a position, a time or `published:` and a time. Raises SettingsError otherwise."""
    from totalorder.subscriber import parse_position
    from totalorder.subscriber.start import PUBLISHED, Published

    given = given.strip()
    if given.lower() in words:
        return given.lower()
    if given.lower().startswith(PUBLISHED):
        if (time := _time_of(flag, given[len(PUBLISHED) :].strip())) is not None:
            return Published(time)
    elif (time := _time_of(flag, given)) is not None:
        return time
    elif "/" in given:
        return parse_position(given)
    raise SettingsError(
        f"{flag} {given!r} is unknown",
        remedy=f"Give {', '.join(words)}, a position that was printed, or a time such as published:2026-11-30T18:00Z",
    )


def _time_of(flag: str, given: str) -> datetime | None:
    if epoch := _EPOCH_TIME.fullmatch(given):
        microseconds = int(epoch["ms"]) * 1000 if epoch["ms"] else int(f"{epoch['s']}{epoch['fraction'] or '':0<6.6}")
        return (datetime.fromtimestamp(0, UTC) + timedelta(microseconds=microseconds)).astimezone()
    if _AMBIGUOUS_TIME.fullmatch(given):
        raise SettingsError(
            f"Ambiguous time: {flag} {given!r}",
            remedy="Give a time such as 2026-11-30T18:00Z, or milliseconds since 1970 (13 digits)",
        )
    try:
        return datetime.fromisoformat(given.upper()).astimezone()
    except ValueError, OverflowError:
        return None


def on_hangup(handler: Callable[[int, FrameType | None], None]) -> None:
    """Installs a handler for SIGHUP, which a closed terminal sends, unless `nohup` has set it to be ignored."""
    if signal.getsignal(signal.SIGHUP) is not signal.SIG_IGN:
        signal.signal(signal.SIGHUP, handler)


@contextmanager
def stopping_on_signals(stop: Callable[[], bool]) -> Iterator[None]:
    """Calls `stop` at a signal during the block. If it returns False, the block is interrupted instead."""

    def on_signal(number: int, _: object) -> None:
        signal.signal(number, signal.SIG_DFL)  # A second signal ends the process at once.
        if not stop():
            raise KeyboardInterrupt

    former = {number: signal.signal(number, on_signal) for number in (signal.SIGTERM, signal.SIGINT)}
    try:
        yield
    finally:
        for number, handler in former.items():
            signal.signal(number, handler)


@contextmanager
def collecting_rarely() -> Iterator[None]:
    """Events form no cycles, and frequent collections would scan the buffered ones again and again."""
    former = gc.get_threshold()
    gc.set_threshold(50_000, 20, 100)
    try:
        yield
    finally:
        gc.set_threshold(*former)


def notice_if_slow(text: str) -> AbstractContextManager[None]:
    """Prints `text` to stderr once if the block takes long."""
    return when_long(lambda: print(text, file=sys.stderr, flush=True))


def escape_controls(text: str) -> str:
    """Escapes the characters that could affect the terminal. Keeps tabs and line feeds."""
    return _CONTROLS.sub(lambda found: found[0].encode("unicode_escape").decode(), text)


def json_line(value: object) -> str:
    """Returns one line of JSON that cannot affect the terminal. Other non-ASCII characters stay readable."""
    return _CONTROLS.sub(lambda found: f"\\u{ord(found[0]):04x}", json.dumps(value, ensure_ascii=False, default=str))


def printable(value: bytes) -> str:
    """Decodes bytes as one line of text, escaping control characters so that they cannot affect the terminal."""
    text = value.decode("utf-8", "backslashreplace")
    return "".join(char if char.isprintable() else char.encode("unicode_escape").decode() for char in text)


def shown(text: str) -> str:
    """Escapes untrusted text so that it cannot affect the terminal."""
    return printable(text.encode("utf-8", "backslashreplace"))


@contextmanager
def logging_to(handler: logging.Handler, name: str, level: int | None = None) -> Iterator[logging.Logger]:
    """Adds a handler to the logger `name` during the block, and restores the logger's level afterwards."""
    log = logging.getLogger(name)
    previous = log.level
    log.addHandler(handler)
    if level is not None:
        log.setLevel(level)
    try:
        yield log
    finally:
        log.removeHandler(handler)
        log.setLevel(previous)
