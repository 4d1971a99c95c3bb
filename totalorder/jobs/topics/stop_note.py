"""The note that the job leaves on the state topic when damage in Kafka stops it, for `totalorder status`.

Kafka alone does not show that a partition was truncated and refilled, or that it is older than the checkpoint.
"""

import json
import re
from contextlib import closing, suppress

from totalorder.config import Settings
from totalorder.errors import Error
from totalorder.kafka.log.writer import LogWriter
from totalorder.kafka.transport import Record, headers_of
from totalorder.sequencer.wire.safe_json import parse_json

_KIND = b"stopped"
_DAMAGE = re.compile(r"(?:Partition was truncated|Cannot read a record|Kafka is older|Repair is not finished)\b.*")
"""Errors reach the driver as text, from workers and in the list of preflight problems."""
_MAX_BYTES = 1 << 16
_TIMEOUT_S = 5.0


def write_note(settings: Settings, error: BaseException) -> None:
    """Writes a note if the error reports damage. A failure to write is ignored, so that it cannot hide that error."""
    if (found := _DAMAGE.search(str(error))) is None:
        return
    what, _, remedy = found[0].partition(". ")
    value = json.dumps({"what": what, "remedy": remedy}).encode()
    with suppress(Error), closing(LogWriter.of(settings, settings.own_topics.state)) as writer:
        writer.append([value], _TIMEOUT_S, (("kind", _KIND),))


def note_in(record: Record) -> tuple[str, str] | None:
    """Returns the cause and the remedy in a record of the state topic, or None if it is not a note."""
    if headers_of(record).get("kind") == _KIND:
        with suppress(ValueError, KeyError, TypeError):
            note = parse_json(record.value or b"", _MAX_BYTES)
            return str(note["what"]), str(note["remedy"])
    return None
