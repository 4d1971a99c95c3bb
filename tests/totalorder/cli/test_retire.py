"""`totalorder topics retire`: rejected topics and timeouts. test_job_topics.py tests it with a running job."""

import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from confluent_kafka import Producer
from harness.spark_job import records
from kafka import KafkaAdminClient
from typer.testing import CliRunner, Result

from totalorder.cli.app import build_app
from totalorder.errors import Error, SettingsError
from totalorder.kafka.builtin.transport import BuiltinTransport
from totalorder.kafka.kafka_python import clients
from totalorder.local.broker import LocalBroker
from totalorder.sequencer.wire.control import Answer, Rejection, Retire, Retired, Unsigned, encode_answer, parse_request
from totalorder.sequencer.wire.signing import Signatures
from totalorder.sequencer.wire.slices.records import ADVANCE, SampleRecord, encode_record

pytestmark = pytest.mark.broker
NewTopic = Callable[..., str]


def retire(topic: str, domain: str, broker: LocalBroker, *more: str) -> Result:
    words = ["topics", "retire", topic, "-d", domain, "-b", broker.bootstrap_servers, *more]
    return CliRunner().invoke(build_app(), words)


@pytest.fixture
def domain(unique_name: Callable[[str], str]) -> str:
    return unique_name("retiring")


@pytest.fixture
def begun(domain: str, kafka_admin: KafkaAdminClient) -> str:
    """A domain whose job is not running."""
    names = {f"{domain}.{kind}": {"num_partitions": 1} for kind in ("control", "grants")}
    kafka_admin.create_topics(names)
    kafka_admin.wait_for_topics(list(names))
    return domain


def test_internal_topics_missing_topics_and_unknown_domains_are_refused(
    broker: LocalBroker, domain: str, new_topic: NewTopic
) -> None:
    assert isinstance(retire(f"{domain}.stamps", domain, broker).exception, SettingsError)
    absent = retire("not-there", domain, broker).exception
    assert isinstance(absent, Error)
    assert "There is no topic 'not-there'" in str(absent)
    nowhere = retire(new_topic("a"), domain, broker).exception
    assert f"There is no topic {domain}.control. Check --domain" in str(nowhere)


def test_an_unanswered_request_stays_on_the_control_topic(broker: LocalBroker, begun: str, new_topic: NewTopic) -> None:
    topic = new_topic("a")
    failed = retire(topic, begun, broker, "--timeout", "0.5").exception
    assert f"No answer from the sequencer of domain '{begun}' within 0.5 s. The request stays" in str(failed)
    (written,) = records(broker.bootstrap_servers, f"{begun}.control")
    request = parse_request(written.value)
    assert isinstance(request, Retire)
    assert (request.topic, dict(request.seen)) == (topic, {})


@pytest.mark.parametrize("is_standby", [True, False])
def test_the_request_is_written_only_while_the_job_writes_heartbeats(
    broker: LocalBroker,
    begun: str,
    new_topic: NewTopic,
    kafka_admin: KafkaAdminClient,
    monkeypatch: pytest.MonkeyPatch,
    is_standby: bool,
) -> None:
    def beat(*, is_standby: bool) -> None:
        heartbeat = SampleRecord(time_ms=1, advances=np.zeros(0, ADVANCE), is_standby=is_standby)
        producer.send(f"{begun}.slices", encode_record(heartbeat)).get(60)

    def beat_and_poll(transport: BuiltinTransport, timeout_s: float) -> Any:
        beat(is_standby=is_standby)
        return poll(transport, timeout_s)

    kafka_admin.create_topics({f"{begun}.slices": {"num_partitions": 1}})
    kafka_admin.wait_for_topics([f"{begun}.slices"])
    topic, poll = new_topic("a"), BuiltinTransport.poll
    monkeypatch.setattr(BuiltinTransport, "poll", beat_and_poll)
    monkeypatch.setattr("totalorder.cli.admin.retire._LEAST_CHECK_S", 0.5 if is_standby else 60)
    with clients.producer(broker.bootstrap_servers) as producer:
        beat(is_standby=False)
        failed = retire(topic, begun, broker, "--timeout", "0").exception

    assert (f"so {topic} was not retired. Start `totalorder sequence`" in str(failed)) == is_standby
    assert len(list(records(broker.bootstrap_servers, f"{begun}.control"))) == (not is_standby)


def test_a_request_is_signed_by_who_has_the_domain_s_key(
    broker: LocalBroker, begun: str, new_topic: NewTopic, tmp_path: Path
) -> None:
    keys = tmp_path / "keys"
    keys.write_text("k" * 40)
    failed = retire(new_topic("a"), begun, broker, "--timeout", "0", "--control-key-file", str(keys)).exception
    assert "No answer from the sequencer" in str(failed)
    (written,) = records(broker.bootstrap_servers, f"{begun}.control")
    assert isinstance(parse_request(written.value, Signatures(keys=("k" * 40,), domain=begun)), Retire)
    with pytest.raises(Unsigned):
        parse_request(written.value, Signatures(keys=("x" * 40,), domain=begun))


@pytest.mark.parametrize("refused", [False, True])
def test_the_sequencer_response_is_reported(
    broker: LocalBroker, begun: str, new_topic: NewTopic, monkeypatch: pytest.MonkeyPatch, refused: bool
) -> None:
    topic, stem = new_topic("a"), {"g": 7, "offset": 0, "batch": 3, "incarnation": 1}
    answer: Answer = Retired(id="x", nonce="n", topic=topic, topic_id="i", lost={}, **stem)
    if refused:
        answer = Rejection(id="x", nonce="n", generation=0, reason="too many", **stem)

    ask = BuiltinTransport.send

    def send(transport: BuiltinTransport, *given: Any, **more: Any) -> int:
        """Sends the request and writes its response immediately."""
        offset = ask(transport, *given, **more)
        producer: Any = Producer({"bootstrap.servers": broker.bootstrap_servers})
        producer.produce(f"{begun}.grants", encode_answer(answer), partition=0)
        assert producer.flush(30) == 0
        return offset

    monkeypatch.setattr(BuiltinTransport, "send", send)
    done = retire(topic, begun, broker, "--json")
    if refused:
        assert "The sequencer refused: too many" in str(done.exception)
    else:
        assert json.loads(done.output) == {"topic": topic, "topic_id": "i", "g": 7}
