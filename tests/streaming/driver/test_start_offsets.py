"""Where a new domain starts."""

from contextlib import closing
from datetime import UTC, datetime, timedelta

import pytest
from kafka import KafkaConsumer, OffsetAndMetadata, TopicPartition
from structlog.testing import capture_logs

from totalorder.config import load_settings, make_settings
from totalorder.errors import PreflightFailed, SettingsError
from totalorder.jobs.topics.facts import TopicFacts
from totalorder.kafka.kafka_python import clients
from totalorder.settings.starting_offsets import parse_starting_offsets
from totalorder.streaming.driver.start_offsets import first_topics, of_groups

FACTS = TopicFacts(topic_id="id", earliest={0: 3, 1: 3, 2: 0}, latest={0: 9, 1: 9, 2: 9}, configs={})
HIGHS = {(name, number): 12 for name in "abc" for number in range(3)}


def starts(given, name="a", facts=FACTS, **more):
    settings = make_settings(topics=(name,), checkpoint_dir="x", starting_offsets=given, **more)
    (topic,) = first_topics(settings, {name: facts})
    return topic.starts


@pytest.mark.parametrize("given", ['{"a": {"0": 5, "1": -2, "2": -1}}', {"a": {0: 5, 1: 3, 2: 9}}])
def test_offsets_are_given_as_in_spark(given):
    assert starts(given) == {0: 5, 1: 3, 2: 9}


@pytest.mark.parametrize(
    ("given", "words"),
    [
        ({"a": {0: 5, 1: 5}}, r"no offset for a\[2\]"),
        ({"a": {0: 5, 1: 5, 2: 5, 3: 0}, "b": {0: 0}}, r"does not read: a\[3\], b\[0\]"),
        ({"a": {0: 2, 1: 5, 2: 5}}, r"a\[0\] can start at 3 to 9, but not at 2"),
        ({"a": {0: 5, 1: 10, 2: 5}}, r"a\[1\] can start at 3 to 9, but not at 10"),
        ("2999-01-01T00:00Z", "in the future"),
    ],
)
def test_a_start_that_kafka_does_not_have_is_refused(given, words):
    with pytest.raises(PreflightFailed, match=words):
        starts(given)


@pytest.mark.parametrize(
    ("given", "words"),
    [
        ("now", "must be 'earliest', 'latest', a time"),
        (17, "must be 'earliest', 'latest', a time"),
        ("groups:x,", "needs a name"),
        ("2026-03-01T09:00", "needs a zone"),
        ('{"a": 5}', "by topic and partition"),
        ("{a: {0: 5}}", "by topic and partition"),
        ('{"a": {"0": -3}}', "partition 0 of 'a' needs an offset"),
        ('{"a": {"0": true}}', "partition 0 of 'a' needs an offset"),
    ],
)
def test_a_malformed_start_is_a_settings_error(given, words):
    with pytest.raises(SettingsError, match=words):
        starts(given)


@pytest.mark.parametrize(
    ("line", "meaning"),
    [
        ("starting_offsets = 2026-03-01T10:00:00+01:00", datetime(2026, 3, 1, 9, tzinfo=UTC)),
        ('[starting_offsets]\n"a.b" = {0 = 5}', {("a.b", 0): 5}),
    ],
)
def test_a_settings_file_may_use_a_time_or_a_table(line, meaning, tmp_path):
    (path := tmp_path / "job.toml").write_text(f"topics = ['a.b']\ncheckpoint_dir = 'x'\n{line}\n")
    assert parse_starting_offsets(load_settings(path).starting_offsets) == meaning


def test_a_time_misses_no_later_record_and_warns_of_deleted_ones(broker, kafka_admin, new_topic):
    name, time = new_topic(partitions=3), datetime.now(UTC) - timedelta(hours=1)
    with clients.producer(broker.bootstrap_servers) as producer:
        for partition, differences in enumerate([(-1, 0, -5), (-3, -2, -1), (1, 2, 3)]):
            for ms in differences:
                producer.send(name, b"", partition=partition, timestamp_ms=int(time.timestamp() * 1000) + ms).get(60)
    kafka_admin.delete_records({TopicPartition(name, 2): 2})
    facts = TopicFacts(topic_id="id", earliest={0: 0, 1: 0, 2: 2}, latest=dict.fromkeys(range(3), 3), configs={})

    with capture_logs() as logs:
        assert starts(time, name, facts, bootstrap_servers=broker.bootstrap_servers) == {0: 1, 1: 3, 2: 2}
    assert [line["partitions"] for line in logs if "expired" in line["event"]] == [f"{name}[2]"]


def test_each_partition_starts_at_the_lowest_offset_that_a_group_needs():
    committed = {
        "x": {("a", 0): 7, ("a", 1): 5, ("a", 2): 4, ("b", 0): 8, ("b", 1): 1, ("b", 2): 11},
        "y": {("a", 0): 6, ("a", 1): 8, ("other", 0): 1},
    }
    with capture_logs() as lines:
        found = of_groups(dict.fromkeys("abc", FACTS), committed, HIGHS)
    assert [[found[name, number] for number in range(3)] for name in "abc"] == [[6, 5, 0], [8, 3, 9], [3, 3, 0]]
    assert [line["partitions"] for line in lines[:2]] == ["a[2], c[0], c[1], c[2]", "b[1]"]


@pytest.mark.parametrize(
    ("offsets", "words"), [({("other", 0): 1}, "no committed offset"), ({("a", 1): 13}, r"beyond the end of a\[1\]")]
)
def test_a_group_that_cannot_be_right_is_refused(offsets, words):
    with pytest.raises(PreflightFailed, match=words):
        of_groups({"a": FACTS}, {"x": offsets}, HIGHS)


@pytest.mark.broker
def test_the_offsets_of_groups_are_read_from_kafka(broker, new_topic, unique_name):
    servers, name, groups = broker.bootstrap_servers, new_topic("a", partitions=1), [unique_name(x) for x in "xy"]
    with clients.producer(servers) as producer:
        for _ in range(5):
            producer.send(name, b"").get(60)
    for group, offset in zip(groups, (4, 2), strict=True):
        with closing(KafkaConsumer(bootstrap_servers=servers, group_id=group, enable_auto_commit=False)) as consumer:
            consumer.commit({TopicPartition(name, 0): OffsetAndMetadata(offset, "", -1)})

    facts = TopicFacts(topic_id="id", earliest={0: 0}, latest={0: 5}, configs={})
    assert starts(f"groups:{', '.join(groups)}", name, facts, bootstrap_servers=servers) == {0: 2}
