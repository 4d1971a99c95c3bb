"""Every form of a client key works in every client, against a broker that requires a client certificate."""

import os
import re
import socket
import subprocess
import sys
from pathlib import Path

import pytest
from managed import keys as support
from managed.clients import CLIENTS
from managed.keys import PASSWORD, Keys, MutualTlsBroker

from totalorder.config import make_settings
from totalorder.errors import EnvironmentProblem, Error, SettingsError
from totalorder.kafka.config import check_settings, client_settings, spark_options
from totalorder.kafka.kafka_python import clients as kafka_clients
from totalorder.kafka.librdkafka.config import consumer_settings
from totalorder.local.jars import jar_paths, spark_home
from totalorder.local.java import find_java
from totalorder.streaming.source.settings import SourceSettings

SPARK_REDACTS = re.compile(r"(?i)secret|password|token|access[.]?key")
"""The default of spark.redaction.regex, which Spark searches for in each option's name and value."""


@pytest.fixture(scope="module")
def keys(tmp_path_factory):
    return Keys(tmp_path_factory.mktemp("keys"))


@pytest.fixture(scope="module")
def servers(keys):
    with MutualTlsBroker(keys) as broker:
        with kafka_clients.admin(broker.bootstrap_servers) as admin:
            admin.create_topics({"events": {"num_partitions": 1}}, wait_for_metadata=True)
        with kafka_clients.producer(broker.bootstrap_servers) as producer:
            producer.send("events", b"one").get(60)
        yield broker.tls


def job(kafka, servers="localhost:9092"):
    return make_settings(topics=("events",), checkpoint_dir="x", bootstrap_servers=servers, kafka=kafka)


def java_options(settings):
    return spark_options(settings.kafka) | {"kafka.bootstrap.servers": settings.bootstrap_servers}


@pytest.mark.long
@pytest.mark.broker
@pytest.mark.parametrize("client", ["raw", "librdkafka subscriber"], ids=["kafka-python", "librdkafka"])
def test_the_python_clients_connect_with_every_form(keys, servers, client):
    failures = {}
    for name, form in keys.forms.items():
        try:
            with CLIENTS[client](servers, form, "events") as use:
                use()
        except Error as error:
            failures[name] = str(error)
    assert failures == {}


@pytest.mark.long
@pytest.mark.broker
def test_an_expired_client_certificate_is_named_as_the_cause(keys, servers):
    kafka = keys.expired("old")
    with pytest.raises(SettingsError, match=r"refused this client's certificate.*has not expired"):
        kafka_clients.admin(servers, kafka)
    with (
        pytest.raises(SettingsError, match="refused this client's certificate"),
        CLIENTS["raw"](servers, kafka, "events") as use,
    ):
        use()


@pytest.mark.long
@pytest.mark.broker
@pytest.mark.timeout(400)
def test_sparks_java_client_connects_with_every_form(keys, servers, tmp_path):
    paths = {}
    for name, form in keys.forms.items():
        try:
            options = java_options(job(form, servers))
        except SettingsError:
            continue
        paths[name] = tmp_path / f"{len(paths)}.properties"
        lines = (f"{key.removeprefix('kafka.')}={value}".replace("\n", "\\n") for key, value in options.items())
        paths[name].write_text("\n".join(lines))
    jars = [*jar_paths("spark"), *(spark_home() / "jars").glob("slf4j-api*")]
    java = [find_java().executable, "-XX:TieredStopAtLevel=1", "-cp", os.pathsep.join(map(str, jars))]
    program = [Path(support.__file__).with_name("Produce.java"), "events", *paths.values()]
    printed = subprocess.run([*java, *program], capture_output=True, text=True, check=True).stdout
    assert dict(zip(paths, printed.splitlines(), strict=True)) == dict.fromkeys(keys.forms, "ok")


@pytest.mark.slow
def test_spark_redacts_every_option_that_holds_a_key(keys):
    for form in keys.forms.values():
        options = java_options(job(form)) | {"source": SourceSettings.of(job(form), "folder").encode()}
        shown = [value for name, value in options.items() if not SPARK_REDACTS.search(f"{name} {value}")]
        assert not [value for value in shown if "PRIVATE KEY" in value or PASSWORD in value]


def test_a_key_file_that_java_can_read_is_not_sent_to_the_executors(keys):
    options = java_options(job(keys.forms["PKCS#8"]))
    assert options["kafka.ssl.keystore.location"] == keys.path("pkcs8.pem")
    assert "PRIVATE KEY" not in str(options)


def test_a_key_is_loaded_without_memory_files_too(keys, monkeypatch, tmp_path):
    monkeypatch.delattr(os, "memfd_create", raising=False)
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    assert "ssl_context" in client_settings(keys.forms["PKCS12"], "admin")
    assert not list(tmp_path.iterdir())


def test_mistakes_are_named_without_the_secrets(keys):
    key = keys.text("sec1.key")
    for form, changes, message in [
        ("PKCS12", {"ssl.keystore.password": "wrong-pass"}, "client.p12: the password is wrong"),
        ("PKCS12", {"ssl.keystore.location": keys.path("ca.p12")}, "Key store has no private key"),
        ("encrypted PKCS#8", {"ssl.key.password": ""}, "encrypted, but it has no password"),
        ("inline on one line, encrypted", {"ssl.key.password": "wrong-pass"}, "Cannot load .*ssl.key.password"),
        ("inline", {"ssl.keystore.key": key[:100]}, "ssl.keystore.key has no key in PEM format"),
        ("inline", {"ssl.keystore.certificate.chain": ""}, "there is no certificate"),
        ("inline", {"ssl.keystore.location": keys.path("sec1.pem")}, "Conflicting settings"),
        ("separate files", {"ssl.key.location": key}, "holds PEM text instead of a path"),
    ]:
        for use in (check_settings, lambda kafka: java_options(job(kafka))):
            with pytest.raises(SettingsError, match=message) as error:
                use(keys.forms[form] | changes)
            assert not [secret for secret in (key[40:60], "-pass") if secret in str(error.value)]
    with pytest.raises(SettingsError, match=r"ssl.keystore.key is set, but .* does not use TLS"):
        check_settings(keys.forms["inline"] | {"security.protocol": "PLAINTEXT"})


def test_a_key_type_that_java_cannot_read_is_refused_for_the_job(keys):
    form = keys.forms["PKCS#8"] | {"ssl.keystore.location": keys.join("ed.pem", "ed25519.key", "ed25519-chain.crt")}
    check_settings(form)
    with pytest.raises(SettingsError, match=r"Ed25519.*Use an RSA or ECDSA key"):
        java_options(job(form))


def test_pkcs12_without_cryptography_names_the_package(keys, monkeypatch):
    monkeypatch.setitem(sys.modules, "cryptography.hazmat.primitives.serialization.pkcs12", None)
    with pytest.raises(EnvironmentProblem, match="pip install cryptography"):
        check_settings(keys.forms["PKCS12"])


@pytest.mark.parametrize("value", [True, False])
def test_keepalive_is_accepted_by_all_clients(value):
    kafka = job({"socket.keepalive.enable": value}).kafka
    assert (socket.SOL_SOCKET, socket.SO_KEEPALIVE, value) in client_settings(kafka, "consumer")["socket_options"]
    assert consumer_settings("localhost:9092", kafka)["socket.keepalive.enable"] == str(value).lower()
    assert "keepalive" not in str(java_options(job(kafka)))
