"""Which topics match a pattern, given cuts and responses in any order."""

import logging
from collections.abc import Collection

import pytest
from harness.logs import by_us

from totalorder.errors import SettingsError, WireError
from totalorder.kafka.transport import Record
from totalorder.sequencer.wire.control import Grant, Retired
from totalorder.sequencer.wire.cuts import Cut, encode_cut
from totalorder.sequencer.wire.stamps import Source
from totalorder.subscriber.reading.topic_filter import TopicFilter
from totalorder.subscriber.session.topic_selector import TopicSelector

NAMES = ("a1", "a2", "b1")


def cut_record(names: Collection[str], *, number: int = 1, is_key: bool = True, domain: str = "d") -> Record:
    """Return a cut in which no offset advances. `a1/2` is the second topic named a1."""
    places = [name.partition("/") for name in names]
    sources = [Source(name, f"id-{again or 1}", 0) for name, _, again in places]
    zeros = [0] * len(sources)
    cut = Cut.of(domain=domain, incarnation=1, cut=number, sources=sources, begins=zeros, ends=zeros, looks=[])
    record = encode_cut(cut, is_key=is_key)
    return Record(f"{domain}.cuts", 0, number, None, record.value, tuple(record.headers), 0)


def retired(name: str, again: int = 1) -> Retired:
    return Retired(
        id="job", nonce="n", g=1, offset=1, topic=name, topic_id=f"id-{again}", lost={}, batch=1, incarnation=1
    )


def grant(topics: Collection[str], former: Collection[str] = (), n: int = 0, topic_by: str = "topic") -> Grant:
    names = sorted({*topics, *former})
    return Grant(
        id="s",
        generation=1,
        nonce="n",
        g=7,
        offset=1,
        topics=tuple(sorted(topics)),
        former=tuple(sorted(former)),
        continuous=True,
        clock=dict.fromkeys(names, n),
        ids={name: at for at, name in enumerate(names)},
        next_offsets={},
        stamps_ends={},
        stamps_partitions=1,
        min_subscriptions=1,
        topic_by=topic_by,
        lease_s=0,
        batch=1,
        incarnation=1,
    )


def selector() -> TopicSelector:
    """The tests pass it its records, so it needs no Kafka."""
    return TopicSelector(None, "d", clock=None, wait=None, trigger_batch=None)


def following(names: Collection[str] = NAMES) -> TopicSelector:
    made = selector()
    made.take([cut_record(names)])
    return made


def wanted(made: TopicSelector, held: Collection[str] = (), pattern: str = "a.*") -> tuple[str, ...]:
    return made._wanted(TopicFilter(pattern=pattern), held)


def test_pattern_selects_domain_topics_by_full_match() -> None:
    assert wanted(following()) == ("a1", "a2")
    assert wanted(following(), pattern="a1|b") == ("a1",)


def test_the_domain_s_own_topics_are_no_event_topics() -> None:
    assert wanted(following([*NAMES, "d.control"]), pattern=".*") == NAMES


def test_new_topic_is_added_and_flags_a_change() -> None:
    made = following()
    made._moved = False
    made.take([cut_record(NAMES, number=2)])
    assert not made._moved
    made.take([cut_record([*NAMES, "a3"], number=3)])
    assert made._moved
    assert wanted(made) == ("a1", "a2", "a3")


def test_stale_cut_removes_no_topics() -> None:
    made = following()
    made.take([cut_record(["a1"], number=2)])
    assert wanted(made) == ("a1", "a2")


def test_topics_are_unknown_until_a_key_cut() -> None:
    made = selector()
    made.take([cut_record(NAMES, number=5, is_key=False)])
    assert not made._knows
    made.take([cut_record(NAMES, number=6)])
    assert made._knows


def test_subscribed_topic_missing_from_cuts_stays_only_if_it_matches() -> None:
    assert wanted(following(), ["a9", "b9"]) == ("a1", "a2", "a9")


@pytest.mark.parametrize("first", ["the answer", "the cut"])
def test_retired_topic_is_removed_even_if_a_stale_cut_lists_it(first: str) -> None:
    made = following(["a2"]) if first == "the answer" else following()
    made.note(retired("a1"))
    made.take([cut_record(NAMES, number=2)])
    assert wanted(made, ["a1", "a2"]) == ("a2",)


def test_recreated_topic_matches_again() -> None:
    made = following()
    made.note(retired("a1"))
    made.take([cut_record(["a1/2", "a2"], number=2)])
    assert wanted(made, ["a1"]) == ("a1", "a2")
    made.note(retired("a1", 2))
    assert wanted(made, ["a1"]) == ("a2",)


def test_a_subscription_whose_last_topic_was_retired_goes_on() -> None:
    made = following(["a1"])
    made.note(retired("a1"))
    assert wanted(made, ["a1"]) == ("a1",)


def test_pattern_without_matches_is_refused() -> None:
    with pytest.raises(SettingsError, match="No topic matches the pattern 'x' among those that domain 'd'"):
        wanted(following(), pattern="x")


def test_pattern_with_too_many_matches_is_refused() -> None:
    most = [f"a{number}" for number in range(1_000)]
    assert len(wanted(following(most))) == 1_000
    with pytest.raises(SettingsError, match="1001 topics of domain 'd' match the pattern"):
        wanted(following([*most, "a"]))


def test_topics_by_key_are_refused() -> None:
    made = following()
    made.note(grant(["a1"]))
    made._check_by_topic()
    made.note(grant(["a1"], topic_by="key"))
    with pytest.raises(SettingsError, match="topic_by = 'key'"):
        made._check_by_topic()


def test_cut_of_another_domain_is_refused() -> None:
    with pytest.raises(WireError, match="cut 1 of e"):
        following().take([cut_record(NAMES, domain="e")])


def test_topic_that_joins_with_earlier_events_causes_a_warning(caplog: pytest.LogCaptureFixture) -> None:
    made = following()
    made.log_joined(grant(["a1", "a2"], ["a1"], n=5))  # the topics are named
    made._choice = TopicFilter(pattern="a.*")
    made.log_joined(grant(["a1"], n=5))
    made.log_joined(grant(["a1", "a2"], ["a1"]))
    assert not by_us(caplog)
    made.log_joined(grant(["a1", "a2"], ["a1"], n=5))
    made.log_joined(grant([f"a{number}" for number in range(20)], ["b"], n=1))
    said = by_us(caplog, logging.WARNING)
    assert said[0].startswith('topic "a2" matches the pattern and joined at g 7: its 5 earlier events')
    assert len(said) == 12
    assert said[-1] == "10 more topics joined with earlier events that are not delivered"
