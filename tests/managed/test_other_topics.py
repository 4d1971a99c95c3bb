"""Topics other than the job's, under a broker policy and with restricted accounts."""

from contextlib import closing

import pytest
from kafka.admin import ConfigResource, ConfigResourceType
from managed.broker import ROOT, password_login

from totalorder.cli import parked
from totalorder.cli.options import Cluster
from totalorder.edge.uplink.session import KafkaSession
from totalorder.errors import Error
from totalorder.sites.admin import create_membership_topic
from totalorder.sites.federation import Site

pytestmark = [pytest.mark.broker, pytest.mark.slow]


def configs_of(service, name):
    with service.admin() as admin:
        found = admin.describe_configs([ConfigResource(ConfigResourceType.TOPIC, name)], config_filter="all")
    return {key: entry["value"] for key, entry in found["topic"][name].items()}


def connect(service, topic, user=ROOT):
    with closing(KafkaSession("hall", topic, service.login, password_login(user), 60)) as session:
        return session.connect()


def test_the_gateways_topics_fit_a_policy(service):
    assert connect(service, "edge.fits") is None
    found = configs_of(service, "totalorder-edge.edge.fits")
    assert (found["cleanup.policy"], found["segment.ms"]) == ("compact", "600000")


def test_the_gateway_gives_up_optional_configs_under_a_stricter_policy(service, monkeypatch, caplog):
    monkeypatch.setattr("totalorder.edge.uplink.formats.NAME_PREFIX", "strict-edge.")
    assert connect(service, "edge.strict") is None
    found = configs_of(service, "strict-edge.edge.strict")
    assert (found["cleanup.policy"], found["message.timestamp.type"]) == ("compact", "LogAppendTime")
    assert "segment.ms" in caplog.text


def test_the_gateway_names_missing_permissions(service):
    names = ["edge.acl", "totalorder-edge.edge.acl"]
    with pytest.raises(Error, match=r"Create on topic edge.acl. Grant it, or run `kafka-topics.sh .*LogAppendTime"):
        connect(service, names[0], "user2")
    connect(service, names[0])
    service.allow("user2", ["Read", "Write"], names)
    service.allow("user2", ["DescribeConfigs"], names[1:])
    assert "Grant DescribeConfigs on edge.acl" in connect(service, names[0], "user2")


def test_a_membership_topic_uses_the_brokers_clock(service):
    service.create("joined.stamps")
    site = Site(name="eu", rank=0, bootstrap_servers=service.login, domain="joined", kafka=password_login(ROOT))
    for _ in range(2):
        create_membership_topic(site)
    found = configs_of(service, "joined.sites")
    assert (found["retention.ms"], found["message.timestamp.type"]) == ("-1", "LogAppendTime")


def test_a_dead_letter_topic_uses_the_brokers_clock(service):
    parked.create("mailer.parked", Cluster(bootstrap_servers=service.bootstrap_servers))
    found = configs_of(service, "mailer.parked")
    assert (found["cleanup.policy"], found["message.timestamp.type"]) == ("compact", "LogAppendTime")
