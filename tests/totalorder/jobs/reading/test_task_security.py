"""Tests reading from a broker that requires SASL, TLS or both, with the Java client's setting names."""

from collections.abc import Iterator
from contextlib import closing
from typing import Any

import pytest
from builders.event_topics import chunks, plan_of, reader_of, rows_of, whole
from confluent_kafka import Producer
from harness.secure_broker import PASSWORD, SCRAM, USER, SecureBroker

from totalorder.errors import SettingsError
from totalorder.kafka.connection.metadata import MetadataClient
from totalorder.kafka.kafka_python import clients as kafka_clients
from totalorder.kafka.log.writer import LogWriter

pytestmark = pytest.mark.broker
QUOTED = PASSWORD.replace("\\", "\\\\").replace("'", "\\'")
TOPIC = "secured"
LONG_S = 1_000.0


@pytest.fixture(scope="module")
def secure() -> Iterator[SecureBroker]:
    with SecureBroker() as running:
        with kafka_clients.admin(running.bootstrap_servers) as admin:
            admin.create_topics({name: {"num_partitions": 1} for name in (TOPIC, "scram.cuts")})
            admin.wait_for_topics([TOPIC, "scram.cuts"])
        producer: Any = Producer({"bootstrap.servers": running.bootstrap_servers})
        producer.produce(TOPIC, b"one", partition=0)
        assert producer.flush(60) == 0
        yield running


def jaas(quoted: str = QUOTED) -> dict[str, str]:
    module = "org.apache.kafka.common.security.plain.PlainLoginModule"
    return {"sasl.jaas.config": f"{module} required username='{USER}' password='{quoted}';"}


def scram(password: str) -> dict[str, str]:
    module = "org.apache.kafka.common.security.scram.ScramLoginModule"
    line = f"{module} required username='bob' password='{password}';"
    return {"security.protocol": "SASL_PLAINTEXT", "sasl.mechanism": SCRAM, "sasl.jaas.config": line}


def login(protocol: str = "SASL_PLAINTEXT", quoted: str = QUOTED) -> dict[str, str]:
    return {"security.protocol": protocol, "sasl.mechanism": "PLAIN"} | jaas(quoted)


def read(servers: str, kafka: dict[str, str], silence_s: float) -> int:
    with reader_of(servers, kafka) as reader:
        return len(rows_of(chunks(plan_of(servers, [whole(TOPIC, 0, 0, 1)], kafka=kafka, silence_s=silence_s), reader)))


def test_reading_works_with_valid_security_settings(secure: SecureBroker) -> None:
    pem = str(secure.certificate)
    trusted = [
        {"ssl.truststore.location": pem},
        {"ssl.truststore.location": pem, "ssl.truststore.type": "PEM"},
        {"ssl.truststore.certificates": secure.certificate.read_text(encoding="utf-8")},
        {"ssl.ca.location": pem},
        {"ssl.cafile": pem},
    ]
    plain = {"security.protocol": "sasl_plaintext", "sasl.mechanisms": "PLAIN"}
    assert read(secure.login, login(), LONG_S) == 1
    for user, password in (("sasl.username", "sasl.password"), ("sasl.plain.username", "sasl.plain.password")):
        assert read(secure.login, plain | {user: USER, password: PASSWORD}, LONG_S) == 1
    for store in trusted:
        assert read(secure.tls, {"security.protocol": "SSL"} | store, LONG_S) == 1
        assert read(secure.both, login("SASL_SSL") | store, LONG_S) == 1


@pytest.mark.long
def test_scram_works_for_reading_sampling_and_writing(secure: SecureBroker) -> None:
    secure.add_scram_user("bob", "s3cret word")
    given = scram("s3cret word")
    asked = MetadataClient(secure.login, given, timeout_s=30)
    assert asked.ends([(TOPIC, 0)]).tolist() == [1]
    asked.close()
    assert read(secure.login, given, LONG_S) == 1
    with closing(LogWriter(secure.login, given, "scram.cuts")) as writer:
        writer.append([b"cut"], 30)
    with pytest.raises(SettingsError, match="refused the login"):
        read(secure.login, scram("wrong"), LONG_S)


def test_a_key_store_is_read(secure: SecureBroker) -> None:
    """The broker requires no client certificate, so this only checks that the file needs its password to open."""
    settings = {"security.protocol": "SSL", "ssl.truststore.location": str(secure.certificate)}
    settings |= {"ssl.keystore.location": str(secure.data_dir / "broker.p12")}
    assert read(secure.tls, settings | {"ssl.keystore.password": "changeit"}, LONG_S) == 1
    with pytest.raises(SettingsError, match="the password is wrong"):
        read(secure.tls, settings | {"ssl.keystore.password": "wrong"}, LONG_S)


def test_wrong_password_is_reported_at_once(secure: SecureBroker) -> None:
    with pytest.raises(SettingsError, match=r"refused the login: .*Invalid username or password"):
        read(secure.login, login(quoted="wrong"), LONG_S)


def test_an_untrusted_certificate_is_reported(secure: SecureBroker) -> None:
    with pytest.raises(SettingsError, match="certificate"):
        read(secure.tls, {"security.protocol": "SSL"}, 3.0)
