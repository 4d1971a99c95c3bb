"""`totalorder publish`: publishes lines of text as events."""

import json
import os
import sys
from collections import deque
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from io import BufferedIOBase
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, cast

import typer

from totalorder.cli.lines import read_lines
from totalorder.cli.options import DEFAULT_CLUSTER, Cluster, Json, option
from totalorder.common.text import did_you_mean
from totalorder.errors import Error, SettingsError

if TYPE_CHECKING:
    from totalorder.kafka.kafka_python.clients import Producer

_UNANSWERED_LIMIT, _UNANSWERED_BYTES = 10_000, 32 << 20
"""kafka-python's producer has no limit of its own."""
_ANSWER_TIMEOUT_S = 60
_MAX_LINE_BYTES = 16 << 20

_HELP = """Publish lines of standard input or a file as events. Empty lines are skipped.

Byte order marks and line endings are removed, and UTF-16 or UTF-32 with a byte order mark is converted to UTF-8. A line
may have up to 16 MiB, or max.request.size if that is larger. Kafka's own limit is usually lower.
"""


def register(app: typer.Typer) -> None:
    """Add the command."""
    app.command("publish", help=_HELP)(run)


def run(
    topic: Annotated[str, typer.Argument(help="The Kafka topic.")],
    file: Annotated[Path | None, typer.Argument(help="The input file. Default, or -: standard input.")] = None,
    key: Annotated[str | None, option("--key -k", "The key of every event.")] = None,
    key_separator: Annotated[
        str | None, option("--key-separator TEXT", "Split each line into key and value at this text.")
    ] = None,
    header: Annotated[
        list[str] | None, option("--header -H NAME=VALUE", "Add this header to every event. Repeatable.")
    ] = None,
    cluster: Cluster = DEFAULT_CLUSTER,
    as_json: Json = False,
    raw: Annotated[
        bool, option("--raw", "Split the input at line feeds, and leave all other bytes unchanged.")
    ] = False,
) -> None:
    """Publishes the non-empty lines and prints their number. Stops at the first error."""
    if key is not None and key_separator is not None:
        raise SettingsError("--key and --key-separator exclude each other", remedy="Give one of them.")
    if key_separator == "":
        raise SettingsError("--key-separator is empty", remedy="Give the text between key and value.")
    headers = [_header(text) for text in header or ()]
    settings = cluster.settings

    from totalorder.kafka.kafka_python import clients as kafka_clients

    with _lines(file) as stream, kafka_clients.kafka_errors(cluster.bootstrap_servers):
        _require_topic(topic, cluster)
        if stream.isatty():
            print(f"Each line becomes an event of {topic}. Press Ctrl-D to finish.", file=sys.stderr, flush=True)
        producer = kafka_clients.producer(cluster.bootstrap_servers, settings)
        try:
            lines = read_lines(stream, max_bytes=_max_line_bytes(settings), raw=raw)
            count = _publish(producer, topic, _records(lines, key, key_separator), headers)
        finally:
            producer.close(timeout=_ANSWER_TIMEOUT_S)
    if as_json:
        print(json.dumps({"topic": topic, "published": count}))
    else:
        print(f"Published {count} event{'' if count == 1 else 's'} to {topic}.")


def _max_line_bytes(settings: dict[str, str]) -> int:
    sizes = (settings.get(name, "") for name in ("max.request.size", "message.max.bytes"))
    return max([_MAX_LINE_BYTES, *(int(size) for size in sizes if size.isdecimal())])


def _header(text: str) -> tuple[str, bytes]:
    name, sign, value = text.partition("=")
    if not sign or not name:
        raise SettingsError(f"--header {text!r} is not NAME=VALUE", remedy="Write it like --header source=till-7.")
    return name, os.fsencode(value)


@contextmanager
def _lines(file: Path | None) -> Iterator[BufferedIOBase]:
    if file is None or str(file) == "-":
        yield cast("BufferedIOBase", sys.stdin.buffer)
        return
    try:
        opened = file.open("rb")
    except OSError as error:
        raise SettingsError(f"The file {file} cannot be read: {error.strerror}", remedy="Correct its path.") from error
    with opened:
        yield opened


def _records(
    lines: Iterable[bytes], key: str | None, key_separator: str | None
) -> Iterator[tuple[bytes | None, bytes]]:
    """Yields (key, value) for each non-empty line. Raises Error for a line without the separator."""
    fixed = os.fsencode(key) if key is not None else None
    for number, text in enumerate(lines, start=1):
        if not text:
            continue
        if key_separator is None:
            yield fixed, text
            continue
        own_key, sign, value = text.partition(os.fsencode(key_separator))
        if not sign:
            raise Error(
                f"Line {number} has no {key_separator!r} between key and value",
                remedy="Every line before it was published; correct it and publish the rest.",
            )
        yield own_key, value


def _require_topic(topic: str, cluster: Cluster) -> None:
    """Checks that the topic exists. A producer would wait a minute for it, or create it if the brokers allow that."""
    with cluster.admin() as admin:
        if topic not in (there := admin.list_topics()):
            raise Error(
                f"There is no topic {topic!r}",
                remedy=f"{did_you_mean(topic, there)}Create it: totalorder topics --create {topic}",
            )


def _publish(
    producer: "Producer",
    topic: str,
    records: Iterable[tuple[bytes | None, bytes]],
    headers: list[tuple[str, bytes]],
) -> int:
    """Sends all records in order, waits for every acknowledgement, and returns their number."""
    unanswered: deque[tuple[Any, int]] = deque()
    count = unanswered_bytes = 0
    header_bytes = sum(len(name) + len(value) for name, value in headers)
    try:
        for key, value in records:
            size = len(key or b"") + len(value) + header_bytes
            unanswered.append((producer.send(topic, value=value, key=key, headers=headers), size))
            unanswered_bytes += size
            while unanswered and (
                unanswered[0][0].is_done or len(unanswered) > _UNANSWERED_LIMIT or unanswered_bytes > _UNANSWERED_BYTES
            ):
                future, size = unanswered.popleft()
                future.get(timeout=_ANSWER_TIMEOUT_S)
                count, unanswered_bytes = count + 1, unanswered_bytes - size
    finally:
        # Wait even after an error or Ctrl-C: these records are already in flight, and the count must be accurate.
        for future, _ in unanswered:
            future.get(timeout=_ANSWER_TIMEOUT_S)
            count += 1
    return count
