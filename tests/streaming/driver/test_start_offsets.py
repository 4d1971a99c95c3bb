"""Where a new domain starts."""

from datetime import UTC, datetime, timedelta

import pytest
from kafka import TopicPartition
from structlog.testing import capture_logs

from totalorder.config import load_settings, make_settings
from totalorder.errors import PreflightFailed, SettingsError
from totalorder.jobs.topics.facts import TopicFacts
from totalorder.kafka.kafka_python import clients
from totalorder.starting_offsets import parse_starting_offsets
from totalorder.streaming.driver.start_offsets import first_topics

FACTS = TopicFacts(topic_id="id", earliest={0: 3, 1: 3, 2: 0}, latest={0: 9, 1: 9, 2: 9}, configs={})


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
