"""The definitions of the domain's own topics, and the checks of existing ones."""

from contextlib import closing
from types import SimpleNamespace

import pytest

from totalorder.config import load_settings, make_settings
from totalorder.errors import PreflightFailed
from totalorder.jobs.topics import own_topics as own
from totalorder.jobs.topics.topic_admin import TopicAdmin
from totalorder.local.cluster import LocalCluster
from totalorder.sequencer.wire.limits import MAX_PART_BYTES
from totalorder.sequencer.wire.names import DomainTopics

NAMES = DomainTopics(domain="d")


def settings(**more):
    return make_settings(**{"domain": "d", "topics": ("a",), "checkpoint_dir": "x"} | more)


def existing(changes, records=0):
    return {
        new.name: SimpleNamespace(
            latest=dict.fromkeys(range(new.partitions), records), configs=new.configs | changes.get(new.name, {})
        )
        for new in own.own_topics(settings())
    }


@pytest.mark.parametrize(
    ("given", "brokers", "replicas", "in_sync"),
    [
        ({}, 1, 1, "1"),
        ({}, 2, 2, "1"),
        ({}, 3, 3, "2"),
        ({}, 12, 3, "2"),
        ({"replication_factor": 2}, 5, 2, "1"),
        ({"replication_factor": -1}, 5, -1, None),
        ({"replication_factor": 5, "min_insync_replicas": 3}, 5, 5, "3"),
    ],
)
def test_replicas_follow_the_cluster(given, brokers, replicas, in_sync):
    chosen = settings(topic_settings=given)
    for new in own.own_topics(chosen):
        made = own.replicated(chosen, new, brokers)
        assert (made.replicas, made.configs.get("min.insync.replicas")) == (replicas, in_sync)
        assert made.configs["unclean.leader.election.enable"] == "false"


def test_every_config_can_be_overridden_for_all_topics_or_one(tmp_path):
    (tmp_path / "job.toml").write_text(
        'domain = "d"\ntopics = ["a"]\ncheckpoint_dir = "x"\n[topic_configs]\nmax.message.bytes = 2000000\n'
        'stamps.max.message.bytes = 3000000\n"positions.segment.ms" = ""\nmin.insync.replicas = ""'
    )
    chosen = load_settings(tmp_path / "job.toml")
    made = {new.name: own.replicated(chosen, new, 3).configs for new in own.own_topics(chosen)}
    assert (made["d.stamps"]["max.message.bytes"], made["d.cuts"]["max.message.bytes"]) == ("3000000", "2000000")
    assert not {"segment.ms", "min.insync.replicas", "stamps.max.message.bytes"} & made["d.positions"].keys()


def test_an_override_that_breaks_the_protocol_is_refused_before_anything_exists():
    assert list(own.own_problems(settings(), {})) == []
    (problem,) = own.own_problems(settings(topic_configs={"control.retention.ms": "1000"}), {})
    assert "Retention must be unlimited: d.control" in problem
    (problem,) = own.own_problems(settings(topic_configs={"grants.cleanup.policy": "delete"}), {})
    assert "must have compact" in problem


def test_the_lowest_size_limit_holds_every_record_that_is_split():
    assert MAX_PART_BYTES + 100_000 < own.MIN_RECORD_BYTES


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"d.grants": {"min.compaction.lag.ms": "0"}}, "min.compaction.lag.ms=0, but d.stamps keeps"),
        ({"d.stamps": {"retention.ms": "-1"}, "d.cuts": {"retention.ms": "-1"}}, f"Set it to {2**63 - 1}"),
        ({"d.cuts": {"retention.ms": "1000"}}, "Cuts expire too early"),
        ({"d.control": {"message.timestamp.type": "CreateTime"}}, "Wrong timestamp type: d.control"),
        ({"d.positions": {"message.timestamp.type": "CreateTime"}}, "Wrong timestamp type: d.positions"),
        ({"d.state": {"max.message.bytes": "500000"}}, "Record size limit is too low: d.state"),
        ({"d.positions": {"warpstream.topic.type": "lightning"}}, "Unsupported topic type: d.positions"),
        ({"d.slices": {"diskless.enable": "true"}}, "Unsupported topic type: d.slices"),
    ],
)
def test_a_risk_stops_a_new_domain_but_not_one_in_use(changes, message):
    (problem,) = own.own_problems(settings(), existing(changes))
    assert message in problem
    in_use = existing(changes, records=5)
    assert list(own.own_problems(settings(), in_use)) == []
    assert list(own.risks(NAMES, {name: topic.configs for name, topic in in_use.items()})) == [problem]


def test_weak_topics_are_named():
    configs = {name: {"min.insync.replicas": "2"} for name in NAMES.own()}
    replicas = dict.fromkeys(NAMES.own(), 3)
    assert list(own.weaknesses(NAMES, configs, replicas, 5)) == []
    assert list(own.weaknesses(NAMES, dict.fromkeys(configs, {}), dict.fromkeys(configs, 1), 1)) == []  # noqa: RUF024
    configs["d.grants"] = {"min.insync.replicas": "1"}
    configs["d.cuts"]["unclean.leader.election.enable"] = "true"
    configs["d.stamps"]["retention.bytes"] = "1000"
    found = own.weaknesses(NAMES, configs, replicas | {"d.control": 1}, 5)
    assert [text.split()[-1] for text in found] == ["d.control", "d.grants", "d.cuts", "d.stamps"]


def test_a_domain_is_recognized_by_its_layout():
    tables = ["db.public.orders", "db.public.positions", "db.public.receipts", "lone.control", ".control"]
    assert list(own.possible_domains([*tables, *NAMES.own()])) == [NAMES]
    configs = {name: topic.configs for name, topic in existing({}).items()}
    single = dict.fromkeys(configs, 1)
    assert own.is_domain(NAMES, single, configs)
    assert own.is_domain(NAMES, single, {}), "ACLs hide the configs"
    assert not own.is_domain(NAMES, single | {"d.control": 3}, configs)
    assert not own.is_domain(NAMES, single, configs | {"d.control": {"cleanup.policy": "compact"}})
    assert not own.is_domain(NAMES, single, configs | {"d.grants": {"cleanup.policy": "delete"}})


@pytest.mark.long
@pytest.mark.broker
@pytest.mark.timeout(600)
def test_three_brokers_hold_three_replicas():
    weak = {"default.replication.factor": "1", "min.insync.replicas": "1", "unclean.leader.election.enable": "true"}
    with LocalCluster(settings=weak) as cluster:

        def warnings(domain, **given):
            chosen = settings(domain=domain, bootstrap_servers=cluster.bootstrap_servers, **given)
            with closing(TopicAdmin(chosen)) as admin:
                admin.create(own.own_topics(chosen))
                return admin.warnings()

        assert warnings("d") == []
        (warning,) = warnings("e", topic_settings={"replication_factor": -1})
        assert warning.startswith("Fewer than 3 replicas")
        cluster.node(3).stop()
        chosen = settings(domain="f", topics=("d.cuts",), bootstrap_servers=cluster.bootstrap_servers)
        with closing(TopicAdmin(chosen)) as admin:
            try:
                admin.create(own.own_topics(chosen))
            except PreflightFailed as error:  # Some releases refuse to place a replica on a stopped broker.
                assert "Start the missing brokers" in str(error)  # noqa: PT017
            else:
                assert admin.warnings() == []
