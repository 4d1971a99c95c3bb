"""Creating and checking the domain's topics under a broker policy, with restricted accounts, and with quotas."""

import json
import logging
import time
from contextlib import closing
from functools import partial

import pytest
from kafka.protocol.admin import DescribeClusterRequest
from managed.broker import ROOT, password_login
from managed.clients import CLIENTS
from structlog.testing import capture_logs
from typer.testing import CliRunner

from totalorder.cli.app import build_app
from totalorder.config import make_settings
from totalorder.errors import BrokerUnavailable, Error, PreflightFailed
from totalorder.jobs.topics.own_topics import own_problems, own_topics
from totalorder.jobs.topics.topic_admin import TopicAdmin
from totalorder.kafka import throttling
from totalorder.kafka.kafka_python import clients as kafka_clients

pytestmark = [pytest.mark.broker, pytest.mark.slow]
APP = build_app()


def settings_of(service, domain, user=ROOT, **more):
    given = {"topic_pattern": "none", "checkpoint_dir": "unused", "kafka": password_login(user)}
    return make_settings(domain=domain, bootstrap_servers=service.login, **given | more)


def created(settings):
    """Creates the domain's topics, and returns their facts."""
    with closing(TopicAdmin(settings)) as admin:
        admin.create(own_topics(settings))
        return admin.facts(settings.own_topics.own())


def names_on(service):
    with service.admin() as admin:
        return set(admin.list_topics())


def test_the_defaults_fit_a_policy_and_accept_a_clock_that_is_ahead(service):
    settings = settings_of(service, "fits")
    with capture_logs() as logged:
        facts = created(settings)
    assert logged == []
    assert {topic.configs["max.message.bytes"] for topic in facts.values()} == {str(8 << 20)}
    assert list(own_problems(settings, facts)) == []
    ahead_ms = round((time.time() + 7200) * 1000)
    with kafka_clients.producer(service.bootstrap_servers) as producer:
        assert producer.send("fits.positions", b"v", b"k", timestamp_ms=ahead_ms).get(60).offset == 0
        with (
            pytest.raises(Error, match=r"refused a record's timestamp.*clock"),
            kafka_clients.kafka_errors(service.bootstrap_servers),
        ):
            producer.send("fits.grants", b"v", b"k", timestamp_ms=ahead_ms).get(60)


@pytest.mark.long
def test_a_stricter_policy_gets_the_brokers_defaults_for_optional_configs(service):
    settings = settings_of(service, "strict1", topic_configs={"stamps.max.message.bytes": 2 << 20})
    with capture_logs() as logged:
        facts = created(settings)
    assert list(own_problems(settings, facts)) == []
    assert facts["strict1.stamps"].configs["max.message.bytes"] == str(2 << 20)
    omitted = {line["topic"]: line["configs"] for line in logged}
    assert omitted["strict1.stamps"] == ["unclean.leader.election.enable"]
    assert "segment.ms" in omitted["strict1.positions"]


@pytest.mark.long
@pytest.mark.parametrize(
    ("given", "message"),
    [
        ({"topic_configs": {"cuts.segment.bytes": 2 << 20}}, r"refused.cuts: .*segment.bytes=2097152.*--topic-config"),
        ({"topic_configs": {"segment.mss": "1"}}, r"Unknown topic config name: segment.mss"),
        ({"topic_settings": {"replication_factor": 3}}, r"--replication-factor"),
    ],
)
def test_a_refused_topic_is_named_and_none_is_created(service, given, message):
    with pytest.raises(PreflightFailed, match=message):
        created(settings_of(service, "refused", **given))
    assert not any(name.startswith("refused.") for name in names_on(service))


@pytest.mark.long
def test_brokers_are_listed_with_the_oldest_response_version(service, monkeypatch):
    oldest = partial(DescribeClusterRequest, max_version=0)
    monkeypatch.setattr("kafka.admin._cluster.DescribeClusterRequest", oldest)
    with closing(TopicAdmin(settings_of(service, "old"))) as admin:
        assert [f"{host}:{port}" for host, port in admin.brokers().values()] == [service.login]


def test_each_missing_permission_is_named_with_its_topic(service, topic):
    settings = settings_of(service, "acl", "user0")
    with closing(TopicAdmin(settings)) as admin, closing(TopicAdmin(settings, reads_configs=False)) as lineage:
        with pytest.raises(PreflightFailed, match=f"Missing permission: Describe on topic {topic}"):
            admin.facts([topic])
        service.allow("user0", ["Read"], [topic])
        with pytest.raises(PreflightFailed, match=f"Missing permission: DescribeConfigs on topic {topic}"):
            admin.facts([topic])
        assert lineage.facts([topic])[topic].latest == {0: 1}
        with pytest.raises(
            PreflightFailed, match=r"--operation Write .*--topic acl.slices.*--create --topic acl.slices"
        ):
            admin.facts(["acl.slices"])
        with pytest.raises(PreflightFailed, match=r"Create on topic acl.slices.*--create --topic acl.slices --part"):
            admin.create(new for new in own_topics(settings) if new.name == "acl.slices")


def test_a_pattern_leaves_out_only_the_topics_of_a_real_domain(service):
    tables = {f"db.public.{name}" for name in ("orders", "positions", "receipts", "control", "stamps", "grants")}
    for name in tables:
        service.create(name)
    created(settings_of(service, "db.public.other"))
    with closing(TopicAdmin(settings_of(service, "d", topic_pattern=r"db\.public\..*"))) as admin:
        with capture_logs() as logged:
            assert admin.selected_ids().keys() == admin.selected_ids().keys() == tables
        (line,) = logged
    assert "db.public.other.stamps" in line["topics"]


@pytest.mark.long
def test_a_pattern_leaves_out_a_federations_topic_but_not_a_table_of_that_name(service):
    service.create("member.sites", retention_ms="-1")
    service.create("single.sites")
    for domain, selected in (("member", set()), ("single", {"single.sites"})):
        with closing(TopicAdmin(settings_of(service, domain, topic_pattern=rf"{domain}\..*"))) as admin:
            assert admin.selected_ids().keys() == selected


def check(service, domain, topic, folder, user, *words):
    login = [word for pair in password_login(user).items() for word in ("--kafka", "=".join(pair))]
    given = ["-b", service.login, "-d", domain, "--topics", topic, "--checkpoint-dir", str(folder), *login]
    result = CliRunner().invoke(APP, ["check", *given, *words], catch_exceptions=False)
    return result.exit_code, result.stdout


def test_check_prints_what_makes_it_pass_and_changes_nothing(service, topic, tmp_path):
    before, folder = names_on(service), tmp_path / "new" / "state"
    code, text = check(service, "shop", topic, folder, "user1")
    assert code == 1
    assert f"Missing permission: Read, DescribeConfigs on topic {topic}" in text
    assert "Missing permission: Create on topic shop.control" in text
    assert check(service, "shop", topic, folder, ROOT)[0] == 0
    assert (names_on(service), list(tmp_path.iterdir())) == (before, [])
    for line in text.splitlines():
        if line.startswith("kafka-topics.sh") or ("User:sequencer" in line and "Create" not in line):
            service.run(line.replace("User:sequencer", "User:user1"))
    code, text = check(service, "shop", topic, folder, "user1", "--json")
    report = json.loads(text)
    assert (code, report["ok"], report["topics"]) == (0, True, [])
    assert {finding["status"] for finding in report["findings"]} == {"ok"}
    assert "shop.slices" in report["acls"]["live-subscriber"][0]["topics"]


@pytest.mark.long
def test_check_finds_hand_made_topics_and_a_damaged_checkpoint(service, topic, tmp_path):
    service.create("hand.grants", cleanup_policy="compact")
    service.create("hand.stamps", 4, max_message_bytes="100000")
    (tmp_path / "domain.json").write_text("{")
    code, text = check(service, "hand", topic, tmp_path, ROOT)
    assert code == 1
    for problem in ("min.compaction.lag.ms=0", "max.message.bytes=100000", "type=CreateTime", "file is damaged"):
        assert text.count(problem) == 1


@pytest.mark.long
@pytest.mark.parametrize("kind", ["kafka-python", "librdkafka subscriber", "range reader", "producer"])
def test_a_quota_stall_names_throttling(kind, service, unique_name, monkeypatch, caplog):
    user, topic = f"user{3 + list(CLIENTS).index(kind)}", service.create(unique_name("large"))
    monkeypatch.setattr(throttling.THROTTLING, "__dict__", vars(throttling.Throttling()))
    monkeypatch.setattr("structlog.is_configured", lambda: False)
    with kafka_clients.producer(service.bootstrap_servers) as producer:
        producer.send(topic, b"x" * 1000).get(60)
    service.allow(user, ["Read", "Write"], [topic])
    service.limit(user, bytes_per_s=1.0)

    def use_until_stalled():
        with CLIENTS[kind](service.login, password_login(user), topic, 3.0) as use:
            for _ in range(1000):
                use()

    with caplog.at_level(logging.WARNING), pytest.raises((BrokerUnavailable, IndexError)) as stalled:
        use_until_stalled()
    assert "Kafka is throttling this client" in caplog.text
    assert stalled.type is IndexError or "throttled this client" in str(stalled.value)  # An empty poll is no error.
