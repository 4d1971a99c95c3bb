"""Forwards log lines from Spark's Python processes to the driver through the JVM's output, their only channel."""

import json
import re
import sys
from collections.abc import Iterable, Iterator, MutableMapping
from typing import Any

import structlog

_MARK = "totalorder-log "
_TRACE = "Traceback (most recent call last):"
_DAEMON = re.compile(r'File ".*pyspark/daemon\.py", line \d+, in manager')
_DISMISSED = re.compile(r"BrokenPipeError: \[Errno 32\]")


def log_through_java() -> None:
    """Configures a Python process of Spark to log in the format that `relayed` recognizes."""
    structlog.configure(
        processors=[structlog.stdlib.add_log_level, _marked],
        logger_factory=lambda *_: structlog.PrintLogger(sys.stderr),
    )


def _marked(_logger: object, _method: str, line: MutableMapping[str, Any]) -> str:
    return _MARK + json.dumps(line, default=str)


def relayed(line: str, log: Any) -> bool:
    """Logs a forwarded line in the driver, at its original level. Returns False for any other line."""
    _, mark, text = line.partition(_MARK)
    try:
        content = json.loads(text) if mark else None
    except ValueError:
        return False
    if not isinstance(content, dict) or not {"event", "level"} <= content.keys():
        return False
    level = str(content.pop("level"))
    log_at_level = getattr(log, level) if level in ("debug", "info", "warning", "error") else log.error
    log_at_level(str(content.pop("event")), **content)
    return True


def without_dismissals(lines: Iterable[str]) -> Iterator[str]:
    """Filters out the BrokenPipeError tracebacks of pyspark's own daemon, which runs the source's planning workers.

    They are harmless. Such a worker prints one when the JVM disconnects it before its final write.
    """
    held: list[str] = []
    for line in lines:
        if held and (line.startswith(" ") or _DISMISSED.match(line)):
            held.append(line)
            if not line.startswith(" "):
                held = []
            elif len(held) == 2 and not _DAEMON.search(line):
                yield from held
                held = []
            continue
        yield from held
        held = []
        if line.startswith(_TRACE):
            held = [line]
        else:
            yield line
    yield from held
