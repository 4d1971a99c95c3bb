"""A setting with stray spaces or a `~` acts like its clean form, or the error names the cause."""

import pytest

from totalorder.config import make_settings
from totalorder.errors import SettingsError
from totalorder.kafka.auth.logins import token_login
from totalorder.kafka.config import client_settings, plain_names, server_list
from totalorder.kafka.librdkafka.config import consumer_settings

OIDC = {"sasl.mechanism": "OAUTHBEARER", "sasl.oauthbearer.token.endpoint.url": "https://login.invalid"}
OIDC |= {"sasl.oauthbearer.client.id": "id", "sasl.oauthbearer.client.secret": "s"}


def job(**values):
    topics = {} if "topic_pattern" in values else {"topics": ("a",)}
    return make_settings(**{"checkpoint_dir": "cp", **topics, **values})


@pytest.fixture(autouse=True)
def home(tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", str(tmp_path))
    return tmp_path


@pytest.mark.parametrize("name", [" kind", "kind ", "kind\r", "\xa0kind", "ki\u200bnd", " "])
def test_a_header_name_with_stray_characters_needs_quotes(name):
    with pytest.raises(SettingsError, match=r"topic_by: the header name .* has a space .* double quotes"):
        job(topic_by=f"header:{name}")
    assert job(topic_by=f'header:"{name}"').topic_by == f"header:{name}"


@pytest.mark.parametrize("pattern", ["orders | payments", "orders, payments", "(a |b)x"])
def test_a_pattern_that_requires_a_space_is_refused(pattern):
    with pytest.raises(SettingsError, match="topic_pattern: has a space, which no topic name has"):
        job(topic_pattern=pattern)


@pytest.mark.parametrize("pattern", ["[^ ]+", "(?x) orders | payments", "orders ?", "orders(?#all of them)"])
def test_a_pattern_with_a_harmless_space_is_accepted(pattern):
    assert job(topic_pattern=pattern).selects("orders")


@pytest.mark.parametrize(
    ("name", "typed", "clean"),
    [
        ("topic_pattern", " a|b\r\n", "a|b"),
        ("master", " local[2] ", "local[2]"),
        ("metrics_host", "127.0.0.1\n", "127.0.0.1"),
        ("checkpoint_dir", " /data/cp", "/data/cp"),
        ("spark", {" spark.driver.memory ": "2g"}, {"spark.driver.memory": "2g"}),
        ("topic_configs", {" segment.ms ": " 5 "}, {"segment.ms": "5"}),
    ],
)
def test_spaces_around_a_value_are_removed(name, typed, clean):
    assert getattr(job(**{name: typed}), name) == clean


def test_spaces_in_kafka_lists():
    login = token_login(OIDC | {"sasl.oauthbearer.extensions": "pool= p-1, cluster = c, "})
    assert login.extensions == (("pool", "p-1"), ("cluster", "c"))
    for servers in ("a:9092 b:9092", "a :9092", "SSL:// a:9092"):
        with pytest.raises(SettingsError, match="is not HOST:PORT"):
            server_list(servers)


def test_home_in_the_kafka_settings_of_a_program(home):
    (home / "ca.pem").touch()
    kafka = {"ssl.truststore.location": "~/ca.pem"}
    assert client_settings(kafka, "admin") == {"ssl_cafile": f"{home}/ca.pem"}
    assert consumer_settings("localhost:9092", kafka)["ssl.ca.location"] == f"{home}/ca.pem"
    assert token_login(plain_names(OIDC | {"https.ca.location": "~/ca.pem"})).ca_file == f"{home}/ca.pem"


def test_home_in_a_jaas_line(home):
    line = 'OAuthBearerLoginModule required ssl.truststore.location="~/ca.pem" ssl.truststore.type="PEM";'
    assert f'"{home}/ca.pem"' in job(kafka=OIDC | {"sasl.jaas.config": line}).kafka["sasl.jaas.config"]


def test_home_in_spark_paths_and_the_properties_path(home):
    spark = {"spark.local.dir": "~/a, ~/b", "spark.driver.extraClassPath": "x.jar:~/y.jar", "spark.app.name": "~/n"}
    expected = {"spark.local.dir": f"{home}/a,{home}/b", "spark.driver.extraClassPath": f"x.jar:{home}/y.jar"}
    assert job(spark=spark).spark == spark | expected
    (home / "client.properties").write_text("client.id=me")
    assert job(kafka_config="~/client.properties\r").kafka == {"client.id": "me"}
