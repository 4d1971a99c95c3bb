"""`totalorder topics retire`: removes a Kafka topic from a domain."""

import json
import secrets
import time
from collections.abc import Iterator
from contextlib import suppress
from typing import TYPE_CHECKING, Annotated

import typer

from totalorder.cli.options import DEFAULT_CONNECTION, Connection, ControlKeyFile, Json, ResponseTimeout, notice_if_slow
from totalorder.common.text import did_you_mean
from totalorder.errors import Error, SequencerUnavailable, SettingsError, WireError

if TYPE_CHECKING:
    from totalorder.kafka.transport import Transport
    from totalorder.sequencer.wire.control import Answer, Rejection, Request, Retired
    from totalorder.sequencer.wire.names import DomainTopics
    from totalorder.sequencer.wire.signing import Signer

_POLL_S = 0.2
_LEAST_CHECK_S = 2.0
"""The check for a running job may take this long even with a shorter timeout."""
_ID = "totalorder-topics"


def register(app: typer.Typer) -> None:
    """Add the command to the `topics` group."""
    app.command("retire", help="Permanently remove a topic from a domain. The sequencer must be running.")(run)


def run(
    topic: Annotated[str, typer.Argument(metavar="TOPIC", help="The Kafka topic. It is not deleted from Kafka.")],
    wait_s: ResponseTimeout = 30.0,
    connection: Connection = DEFAULT_CONNECTION,
    control_key_file: ControlKeyFile = None,
    as_json: Json = False,
) -> None:
    """Checks that the job runs, writes a request to the control topic, and waits for the response."""
    from totalorder.sequencer.wire.names import DomainTopics
    from totalorder.sequencer.wire.signing import RETIRE
    from totalorder.settings.control_keys import read_signatures

    names = DomainTopics(domain=connection.domain)
    if topic in names.own():
        raise SettingsError(f"{topic} is an internal topic of the domain", remedy="Name an event topic.")
    signatures = read_signatures(control_key_file, names.domain)
    signer = signatures.signer(RETIRE) if signatures else None
    topic_id = _id_of(topic, connection)
    with connection.transport() as transport, notice_if_slow(f"Waiting for the sequencer of domain {names.domain} …"):
        _require_job(transport, names, topic, max(wait_s, _LEAST_CHECK_S))
        answer = _request_retirement(transport, names, topic, topic_id, wait_s, signer)
    _show(answer, as_json=as_json)


def _id_of(topic: str, connection: Connection) -> str:
    with connection.admin() as admin:
        (found,) = admin.describe_topics([topic])
        there = admin.list_topics() if found["error_code"] else ()
    if found["error_code"]:
        raise Error(
            f"There is no topic {topic!r} on {connection.bootstrap_servers}",
            remedy=f"{did_you_mean(topic, there)}Check its name. The job retires deleted topics automatically.",
        )
    return str(found["topic_id"])


def _require_job(transport: "Transport", names: "DomainTopics", topic: str, wait_s: float) -> None:
    """Raises unless the job runs. A request without a response stops live delivery, and cannot be taken back."""
    from totalorder.kafka.errors import is_denied
    from totalorder.sequencer.wire.control import Renew

    if not transport.partitions(names.control):
        raise Error(
            f"There is no topic {names.control}", remedy="Check --domain. `totalorder sequence` creates the topic."
        )

    try:
        # Without a slice log, the domain has no live subscribers to protect.
        is_running = not transport.partitions(names.slices) or _has_heartbeat(transport, names, wait_s)
    except Error as error:
        if not is_denied(error):
            raise
        # The job rejects this renewal, which changes nothing.
        probe = Renew(id=_ID, generation=1, nonce=secrets.token_hex(8))
        is_running = any(_responses(transport, names, probe, None, wait_s))

    if not is_running:
        raise SequencerUnavailable(
            f"The sequencer of domain {names.domain!r} is not running: it gave no sign within {wait_s:g} s, so {topic} "
            "was not retired",
            remedy="Start `totalorder sequence`, and run this command again. Without the job, the request would stop "
            "live subscribers",
        )


def _has_heartbeat(transport: "Transport", names: "DomainTopics", wait_s: float) -> bool:
    """Returns whether the job, and not a standby sampler, appends to the slice log within this time."""
    from totalorder.kafka.transport import Partition
    from totalorder.sequencer.wire.slices.records import decode_record

    log = Partition(names.slices, 0)
    transport.read(log, transport.end_offsets([log])[log])
    try:
        until_s = time.monotonic() + wait_s
        while time.monotonic() < until_s:
            for record in transport.poll(_POLL_S):
                with suppress(WireError):  # Every reader of the slice log ignores invalid records.
                    if not decode_record(record.value).is_standby:
                        return True
        return False
    finally:
        transport.stop(log)


def _responses(
    transport: "Transport", names: "DomainTopics", request: "Request", signer: "Signer | None", wait_s: float
) -> "Iterator[Answer]":
    """Sends a request, and yields the responses to it that arrive within this time."""
    from totalorder.kafka.transport import Partition
    from totalorder.sequencer.wire.control import decode_answer, encode_request

    grants = Partition(names.grants, 0)
    transport.read(grants, transport.end_offsets([grants])[grants])
    offset = transport.send(Partition(names.control, 0), None, encode_request(request, signer))
    until_s = time.monotonic() + wait_s
    while time.monotonic() < until_s:
        answers = [decode_answer(record.value) for record in transport.poll(_POLL_S) if record.value is not None]
        yield from (answer for answer in answers if answer.offset == offset)


def _request_retirement(
    transport: "Transport", names: "DomainTopics", topic: str, topic_id: str, wait_s: float, signer: "Signer | None"
) -> "Retired | Rejection":
    from totalorder.sequencer.wire.control import Rejection, Retire, Retired

    request = Retire(id=_ID, nonce=secrets.token_hex(8), topic=topic, topic_id=topic_id, seen={})
    for answer in _responses(transport, names, request, signer, wait_s):
        if isinstance(answer, Retired | Rejection):
            return answer
    raise Error(
        f"No answer from the sequencer of domain {names.domain!r} within {wait_s:g} s",
        remedy="The request stays on the control topic and is processed when `totalorder sequence` runs. If the domain "
        "has a control key, a request without --control-key-file is rejected.",
    )


def _show(answer: "Retired | Rejection", *, as_json: bool) -> None:
    from totalorder.sequencer.wire.control import Rejection

    if isinstance(answer, Rejection):
        raise Error(f"The sequencer refused: {answer.reason}")
    if as_json:
        print(json.dumps({"topic": answer.topic, "topic_id": answer.topic_id, "g": answer.g}))
    else:
        print(f"Retired {answer.topic} (id {answer.topic_id}): none of its events is stamped after g {answer.g}.")
        print("You can remove it from the sequencer's settings. Even if it stays there, it will not be read again.")
