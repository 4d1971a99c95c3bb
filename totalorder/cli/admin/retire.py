"""`totalorder topics retire`: removes a Kafka topic from a domain."""

import json
import secrets
import time
from typing import TYPE_CHECKING, Annotated

import typer

from totalorder.cli.options import (
    DEFAULT_BOOTSTRAP_SERVERS,
    DEFAULT_DOMAIN,
    BootstrapServers,
    ControlKeyFile,
    Domain,
    Json,
    Kafka,
    ResponseTimeout,
    kafka_settings,
    notice_if_slow,
)
from totalorder.errors import Error, SettingsError
from totalorder.text import did_you_mean

if TYPE_CHECKING:
    from totalorder.kafka.transport import Transport
    from totalorder.sequencer.wire.control import Rejection, Retired
    from totalorder.sequencer.wire.names import DomainTopics
    from totalorder.sequencer.wire.signing import Signer

_POLL_S = 0.2


def register(app: typer.Typer) -> None:
    """Add the command to the `topics` group."""
    app.command("retire", help="Permanently remove a topic from a domain. The sequencer must be running.")(run)


def run(
    topic: Annotated[str, typer.Argument(metavar="TOPIC", help="The Kafka topic. It is not deleted from Kafka.")],
    wait_s: ResponseTimeout = 30.0,
    domain: Domain = DEFAULT_DOMAIN,
    bootstrap_servers: BootstrapServers = DEFAULT_BOOTSTRAP_SERVERS,
    kafka: Kafka = None,
    control_key_file: ControlKeyFile = None,
    as_json: Json = False,
) -> None:
    """Writes a request to the control topic and waits for the response on the grants topic."""
    settings = kafka_settings(kafka)

    from totalorder.control_keys import read_signatures
    from totalorder.kafka.builtin.transport import BuiltinTransport
    from totalorder.sequencer.wire.names import DomainTopics
    from totalorder.sequencer.wire.signing import RETIRE

    names = DomainTopics(domain=domain)
    if topic in names.own():
        raise SettingsError(f"{topic} is an internal topic of the domain", remedy="Name an event topic.")
    signatures = read_signatures(control_key_file, domain)
    signer = signatures.signer(RETIRE) if signatures else None
    topic_id = _id_of(topic, bootstrap_servers, settings)
    transport = BuiltinTransport(bootstrap_servers, settings)
    try:
        with notice_if_slow(f"Waiting for the sequencer of domain {domain} …"):
            answer = _request_retirement(transport, names, topic, topic_id, wait_s, signer)
    finally:
        transport.close()
    _show(answer, as_json=as_json)


def _id_of(topic: str, bootstrap_servers: str, settings: dict[str, str]) -> str:
    from totalorder.kafka.kafka_python import clients as kafka_clients

    with kafka_clients.kafka_errors(bootstrap_servers), kafka_clients.admin(bootstrap_servers, settings) as admin:
        (found,) = admin.describe_topics([topic])
        there = admin.list_topics() if found["error_code"] else ()
    if found["error_code"]:
        raise Error(
            f"There is no topic {topic!r} on {bootstrap_servers}",
            remedy=f"{did_you_mean(topic, there)}Check its name. The job retires deleted topics automatically.",
        )
    return str(found["topic_id"])


def _request_retirement(
    transport: "Transport", names: "DomainTopics", topic: str, topic_id: str, wait_s: float, signer: "Signer | None"
) -> "Retired | Rejection":
    from totalorder.kafka.transport import Partition
    from totalorder.sequencer.wire.control import Rejection, Retire, Retired, decode_answer, encode_request

    grants, control = Partition(names.grants, 0), Partition(names.control, 0)
    if not transport.partitions(names.control):
        raise Error(
            f"There is no topic {names.control}", remedy="Check --domain. `totalorder sequence` creates the topic."
        )
    transport.read(grants, transport.end_offsets([grants])[grants])
    request = Retire(id="totalorder-topics", nonce=secrets.token_hex(8), topic=topic, topic_id=topic_id, seen={})
    offset = transport.send(control, None, encode_request(request, signer))
    until_s = time.monotonic() + wait_s
    while time.monotonic() < until_s:
        for record in transport.poll(_POLL_S):
            answer = decode_answer(record.value) if record.value is not None else None
            if isinstance(answer, Retired | Rejection) and answer.offset == offset:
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
