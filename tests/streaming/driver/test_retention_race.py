"""Retention deletes some records during each of the job's attempts to resume."""

import pytest

from totalorder.jobs.topics.facts import TopicFacts
from totalorder.sequencer.wire.stamps import Source
from totalorder.streaming.driver.retention_race import RetentionRace

AT = Source("a", "id", 0)


def skipped_to(race, begin, earliest, latest=10**6):
    topics = {"a": TopicFacts(topic_id="id", earliest={0: earliest}, latest={0: latest}, configs={})}
    first, end = race.widen({AT: (begin, earliest)}, topics)[AT]
    assert first == begin
    return end


@pytest.mark.parametrize("step", [1, 7, 5_000])
def test_the_third_attempt_gets_ahead_of_steady_deletion(step):
    race, outage = RetentionRace(), 100_000
    assert skipped_to(race, 0, outage) == outage
    assert skipped_to(race, outage, outage + step) == outage + step
    assert skipped_to(race, outage + step, outage + 2 * step) == outage + 4 * step


def test_the_margin_grows_but_ends_with_the_partition():
    race, ends = RetentionRace(), [0]
    for _ in range(5):
        ends.append(skipped_to(race, ends[-1], ends[-1] + 10, latest=150))
    assert ends == [0, 10, 20, 50, 100, 150]


def test_no_remaining_record_is_skipped_while_the_job_makes_progress():
    race = RetentionRace()
    for begin in range(0, 110, 11):
        assert skipped_to(race, begin, begin + 10) == begin + 10
