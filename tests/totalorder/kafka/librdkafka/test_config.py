"""Checks how every setting is translated, and that librdkafka accepts the result."""

from pathlib import Path
from unittest.mock import ANY

import pytest
from confluent_kafka import Consumer

from totalorder.errors import SettingsError
from totalorder.kafka import config
from totalorder.kafka.auth import logins
from totalorder.kafka.auth.stores import FILES, NAMES as STORES
from totalorder.kafka.librdkafka.config import IGNORED, OTHER_NAMES, REFUSED, SAME, consumer_settings

SPECIAL = {
    *("receive.buffer.bytes", "request.timeout.ms", "sasl.jaas.config", "sasl.mechanism", "sasl.mechanisms"),
    *("security.protocol", "send.buffer.bytes", "ssl.check.hostname", "ssl.endpoint.identification.algorithm"),
    config.KEEPALIVE,
}
"""The settings whose values are converted. Each has its own case, here or in test_client_keys.py."""
KNOWN = {*SAME, *OTHER_NAMES, *STORES, *IGNORED, *SPECIAL, *config.JAVA_ONLY, *config.TLS_VERSIONS, *logins.NAMES}
SERVERS = {"bootstrap.servers": "localhost:9092", "throttle_cb": ANY, "connections.max.idle.ms": ANY}
DOCS = Path(__file__).parents[4] / "docs/reference/kafka-settings.md"
VALUES = {
    "check.crcs": "false",
    "client.dns.lookup": "use_all_dns_ips",
    "client.id": "me",
    "client.rack": "r",
    # librdkafka requires these to be consistent with the defaults of other settings.
    "fetch.max.bytes": "2000000",
    "receive.message.max.bytes": "200000000",
    "reconnect.backoff.ms": "50",
    "sasl.kerberos.service.name": "kafka",
    "sasl.password": "p",
    "sasl.username": "u",
    "ssl.cipher.suites": "ECDHE-ECDSA-AES128-GCM-SHA256",
}


def translated(**given: str) -> dict[str, str]:
    made = consumer_settings("localhost:9092", {name.replace("_", "."): value for name, value in given.items()})
    return {name: value for name, value in made.items() if name not in SERVERS}


def test_every_name_that_other_clients_take_is_decided_on() -> None:
    """All clients share one table of settings, so a name that is valid for kafka-python must not stop the job here."""
    taken = {*config._names(), *config._SPECIAL}
    assert taken - KNOWN == set(REFUSED)


def test_setting_categories_do_not_overlap() -> None:
    lists = [SAME, set(OTHER_NAMES), STORES, IGNORED, SPECIAL, set(REFUSED), set(config.DECIDED)]
    assert sum(map(len, lists)) == len(set().union(*lists))


def test_every_name_stands_in_the_documentation() -> None:
    text = DOCS.read_text(encoding="utf-8")
    for name in (*KNOWN, *REFUSED, *config.DECIDED):
        assert f"`{name}`" in text, name


@pytest.mark.parametrize("name", sorted({*SAME, *OTHER_NAMES}))
def test_names_that_keep_their_values(name: str) -> None:
    other = OTHER_NAMES.get(name, name)
    value = VALUES.get(other, "100000")
    made = consumer_settings("localhost:9092", {f"kafka.{name}": value})
    assert made == {other: value} | SERVERS
    Consumer({**made, "group.id": "g"}).close()


@pytest.mark.parametrize("name", sorted(IGNORED))
def test_irrelevant_settings_are_ignored(name: str) -> None:
    assert consumer_settings("localhost:9092", {name: "anything"}) == SERVERS


@pytest.mark.parametrize("name", sorted(FILES))
def test_file_settings_require_existing_files(name: str) -> None:
    assert consumer_settings("localhost:9092", {name: __file__}) == {FILES[name]: __file__} | SERVERS
    with pytest.raises(SettingsError, match=rf"File not found: nowhere \(for kafka\.{name}\)"):
        consumer_settings("localhost:9092", {name: "nowhere"})


@pytest.mark.parametrize("name", sorted({*REFUSED, *config.DECIDED}))
def test_names_that_cannot_be_set(name: str) -> None:
    with pytest.raises(SettingsError, match=rf"kafka\.{name} cannot be set: "):
        consumer_settings("localhost:9092", {name: "x"})


def test_an_unknown_name_is_refused_with_the_nearest() -> None:
    with pytest.raises(SettingsError, match=r"Unknown .*kafka\.sasl\.mechanim\. Did you mean kafka\.sasl\.mechanism\?"):
        translated(sasl_mechanim="PLAIN")
    with pytest.raises(SettingsError, match=r"Unknown Kafka client setting: kafka\.ssl\.provider"):
        translated(ssl_provider="x")


def test_security_settings_are_translated() -> None:
    assert translated(security_protocol="SASL_SSL") == {"security.protocol": "sasl_ssl"}
    assert translated(sasl_mechanism="SCRAM-SHA-512") == {"sasl.mechanism": "SCRAM-SHA-512"}
    assert translated(sasl_mechanisms="PLAIN") == {"sasl.mechanism": "PLAIN"}
    for bad in ({"security_protocol": "TLS"}, {"sasl_mechanism": "KERBEROS"}, {"sasl_mechanism": "plain"}):
        with pytest.raises(SettingsError, match=r"Unsupported value"):
            translated(**bad)
    line = "org.apache.kafka.common.security.scram.ScramLoginModule required username='u' password=\"p;\";"
    assert translated(sasl_jaas_config=line) == {"sasl.username": "u", "sasl.password": "p;"}
    with pytest.raises(SettingsError, match="Cannot parse"):
        translated(sasl_jaas_config="Krb5LoginModule required;")


def test_key_and_trust_stores_are_translated_or_refused(tmp_path: Path) -> None:
    pem, jks = (tmp_path / f"store.{kind}" for kind in ("pem", "jks"))
    for path in (pem, jks):
        path.touch()
    assert translated(ssl_truststore_location=str(pem)) == {"ssl.ca.location": str(pem)}
    given = {"ssl_truststore_location": str(jks), "ssl_truststore_type": "pem"}
    assert translated(**given) == {"ssl.ca.location": str(jks)}
    with pytest.raises(SettingsError, match=r"truststore\.location=.* is not marked as PEM or PKCS12"):
        translated(ssl_truststore_location=str(jks), ssl_truststore_password="p")
    both = {"ssl.certificate.location": str(pem), "ssl.key.location": str(pem)}
    assert translated(ssl_keystore_location=str(pem), ssl_keystore_type="PEM") == both
    assert translated(ssl_password="p") == translated(ssl_key_password="p") == {"ssl.key.password": "p"}
    with pytest.raises(SettingsError, match=r"keystore\.location=.* is not marked as PEM or PKCS12"):
        translated(ssl_keystore_location=str(jks))
    with pytest.raises(SettingsError, match="File not found"):
        translated(ssl_keystore_location=str(tmp_path / "none.p12"))


def test_values_that_differ_between_clients_are_translated() -> None:
    assert translated(ssl_endpoint_identification_algorithm="") == {"ssl.endpoint.identification.algorithm": "none"}
    assert translated(ssl_endpoint_identification_algorithm="HTTPS") == {
        "ssl.endpoint.identification.algorithm": "https"
    }
    assert translated(ssl_check_hostname="False") == {"ssl.endpoint.identification.algorithm": "none"}
    assert translated(request_timeout_ms="900000") == {"socket.timeout.ms": "300000"}
    assert translated(receive_buffer_bytes="-1") == {"socket.receive.buffer.bytes": "0"}
    assert translated(send_buffer_bytes="9") == {"socket.send.buffer.bytes": "9"}
    for bad in (
        {"ssl_endpoint_identification_algorithm": "x"},
        {"ssl_check_hostname": "x"},
        {"request_timeout_ms": "x"},
    ):
        with pytest.raises(SettingsError):
            translated(**bad)
