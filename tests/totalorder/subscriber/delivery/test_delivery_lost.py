"""The machine reports a loss of unstamped records once, in order, and only to affected subscribers."""

from dataclasses import replace
from typing import Any

import pytest
from builders.deliveries import Deliver
from builders.delivery_input import Feed, grant, positioned
from builders.sources import src

from totalorder.errors import Contradiction
from totalorder.sequencer.wire.control import Answer, Skipped
from totalorder.sequencer.wire.names import stamps_partition
from totalorder.sequencer.wire.position import SavedPosition, decode_saved, encode_saved
from totalorder.subscriber.delivery.effects import DeliverLost, ResumeEvents
from totalorder.subscriber.delivery.steps.lifecycle import Input

AB = ("a", "b")
A, B = src("a"), src("b")


def skipped(g: int, begin: int, end: int, topic: str = "a") -> Skipped:
    who: dict[str, Any] = {"id": "job", "nonce": "n", "batch": 1, "incarnation": 1}
    source = src(topic)
    return Skipped(**who, g=g, offset=g, topic=source.topic, topic_id=source.topic_id, lost={0: (begin, end)})


def told(feed: Feed) -> list[tuple[int, str]]:
    """Return (g, item) in delivery order."""
    return [(each.g, "lost" if isinstance(each, DeliverLost) else str(each.topic)) for each in feed.all]


def test_loss_is_delivered_at_its_position_in_the_order() -> None:
    feed = Feed.granted(AB)
    feed.answer(skipped(4, 1, 9))
    feed.stamps(("a", 1, 2, 0, {}), ("b", 1, 3, 0, {"a": 1}), ("b", 2, 5, 1, {}), ("a", 2, 6, 9, {"b": 2}), control_g=4)
    assert feed.events(("a", 0)) == [("a", 1)]
    assert told(feed) == [(2, "a")], "b 1 precedes it and has not arrived"
    feed.events(("b", 0))
    assert told(feed) == [(2, "a"), (3, "b"), (4, "lost")]
    feed.events(("a", 9), ("b", 1))
    assert told(feed)[3:] == [(5, "b"), (6, "a")]
    (loss,) = [each for each in feed.all if isinstance(each, DeliverLost)]
    assert loss == DeliverLost(topic="a", source=A, begin=1, end=9, n=0, g=4, tag=None, sequence=3, found=9)
    assert [each.sequence for each in feed.all] == [1, 2, 3, 4, 5]


def test_buffered_events_after_a_loss_are_delivered_at_once() -> None:
    feed = Feed.granted(AB)
    feed.events(("a", 0), ("a", 9), ("b", 0), ("b", 1))
    feed.answer(skipped(4, 1, 9))
    feed.stamps(("a", 1, 2, 0, {}), ("b", 1, 3, 0, {"a": 1}), ("b", 2, 5, 1, {}), ("a", 2, 6, 9, {"b": 2}), control_g=4)
    assert told(feed) == [(2, "a"), (3, "b"), (4, "lost"), (5, "b"), (6, "a")]


def test_loss_waits_for_the_stamps_of_all_partitions() -> None:
    zero, one = (next(c for c in "abcdefgh" if stamps_partition(c, 2) == number) for number in (0, 1))
    feed = Feed(position=positioned((zero, one), partitions=2), partitions=2)
    feed.machine._life.process(Input.GRANT)
    feed.answer(skipped(3, 0, 9, zero))
    feed.stamps(partition=0, g=3, control_g=3)
    assert told(feed) == []
    feed.stamps(partition=1, g=3, control_g=3)
    assert told(feed) == [(3, "lost")]


def test_loss_in_an_unsubscribed_topic_is_not_delivered() -> None:
    feed = Feed.granted(AB)
    feed.answer(skipped(3, 0, 9, "c"))
    feed.stamps(("a", 1, 4, 0, {}), control_g=3)
    assert feed.events(("a", 0)) == [("a", 1)]
    assert told(feed) == [(4, "a")]


@pytest.mark.parametrize(("before", "holds"), [(True, True), (False, False)])
def test_topic_set_at_the_position_of_a_loss_decides_its_delivery(before: bool, holds: bool) -> None:
    """A change to only b comes either after or before the loss."""
    feed = Feed.granted(AB)
    change_g, loss_g = (4, 3) if before else (3, 4)
    change = grant(["b"], g=change_g, clock={"a": 1, "b": 0}, former=AB, generation=2, next_offsets={B: 0})
    answers: list[Answer] = [skipped(loss_g, 1, 9), change]
    # The responses arrive before the stamps that precede them.
    for answer in sorted(answers, key=lambda answer: answer.g):
        feed.answer(answer)
    feed.stamps(("a", 1, 2, 0, {}), ("b", 1, 5, 0, {}), control_g=4, g=5)
    feed.events(("b", 0), ("a", 0))
    assert told(feed) == [(2, "a")] + [(loss_g, "lost")] * holds + [(5, "b")]


def test_loss_before_the_grant_is_not_delivered() -> None:
    feed = Feed()
    feed.answer(skipped(1, 0, 9))
    feed.answer(grant(AB, g=2, clock={"a": 0, "b": 0}, next_offsets={A: 9, B: 0}))
    feed.stamps(("a", 1, 3, 9, {}), control_g=2)
    feed.events(("a", 9))
    assert told(feed) == [(3, "a")]


def test_loss_seen_only_as_a_stale_duplicate_keeps_its_position() -> None:
    feed = Feed.granted(AB)
    feed.answer(skipped(3, 0, 9))
    feed.answer(skipped(2, 0, 4, "b"))
    feed.stamps(g=3, control_g=3)
    assert told(feed) == [(2, "lost"), (3, "lost")]


def test_loss_that_arrives_after_its_batch_is_an_error() -> None:
    feed = Feed.granted(AB)
    feed.answer(skipped(3, 0, 9))
    feed.stamps(g=3, control_g=3)
    with pytest.raises(Contradiction, match="found the response for g 2 after later ones"):
        feed.answer(skipped(2, 0, 4, "b"))


def test_duplicate_skip_response_delivers_one_loss() -> None:
    feed = Feed.granted(AB)
    feed.answer(skipped(3, 0, 9))
    feed.answer(skipped(3, 0, 9))
    feed.stamps(g=3, control_g=3)
    feed.answer(skipped(3, 0, 9))
    feed.stamps(("a", 1, 4, 9, {}), control_g=3)
    feed.events(("a", 9))
    assert told(feed) == [(3, "lost"), (4, "a")]


@pytest.mark.parametrize("first", [True, False])
def test_fetched_events_in_a_skipped_range_are_dropped(first: bool) -> None:
    """The event has no stamp although stamps are complete past it. Dropping it frees buffer space."""
    feed = Feed.granted(AB, max_buffered=2)
    if first:
        feed.events(("a", 0), ("a", 1))
    feed.answer(skipped(3, 0, 9))
    assert (ResumeEvents(source=A) in feed.last_effects) == first
    if not first:
        feed.events(("a", 0), ("a", 1))
    feed.stamps(("a", 1, 4, 9, {}), control_g=3, next_offsets={A: 10})
    assert feed.events(("a", 9)) == [("a", 1)]
    assert told(feed) == [(3, "lost"), (4, "a")]


def test_stamp_in_a_skipped_range_is_a_contradiction() -> None:
    feed = Feed.granted(AB)
    feed.answer(skipped(3, 0, 9))
    with pytest.raises(Contradiction, match=r"a\[0\]@4 is stamped as g 4, but was already reported as lost"):
        feed.stamps(("a", 1, 4, 4, {}), control_g=3)


def test_next_process_gets_only_unacknowledged_losses_and_events() -> None:
    first = Feed.granted(AB)
    first.answer(skipped(3, 1, 9))
    first.stamps(("a", 1, 2, 0, {}), control_g=1)
    first.stamps(("b", 1, 4, 0, {}), control_g=3)
    first.events(("a", 0), ("b", 0))
    assert told(first) == [(2, "a"), (3, "lost"), (4, "b")]
    for acknowledged, owed in ((1, [(3, "lost"), (4, "b")]), (2, [(4, "b")])):
        first.machine.acknowledge(acknowledged)
        position = first.machine.position()
        saved = SavedPosition(id="s", generation=1, nonce="x", delivered_through=3, position=position)
        second = Feed(position=decode_saved(encode_saved(saved)).position, delivered_through=3)
        second.machine._life.process(Input.GRANT)
        second.answer(skipped(3, 1, 9))
        second.replay(first.log)
        second.events(("b", 0))
        assert told(second) == owed
        assert {each.tag for each in second.all if isinstance(each, DeliverLost)} <= {"redelivered"}


def test_with_topics_by_key_a_loss_has_no_topic() -> None:
    feed = Feed()
    feed.answer(replace(grant(AB, g=1, clock={"a": 0, "b": 0}), topic_by="key"))
    feed.answer(skipped(3, 0, 9, "all"))
    feed.stamps(g=3, control_g=3)
    (loss,) = feed.all
    assert isinstance(loss, DeliverLost)
    assert (loss.topic, loss.source) == (None, src("all"))


def test_dropping_the_subscription_drops_pending_losses() -> None:
    feed = Feed.granted(AB)
    feed.answer(skipped(3, 0, 9))
    feed.machine.drop()
    feed.stamps(g=3, control_g=3)
    assert [each for each in feed.all if not isinstance(each, Deliver)] == []


def test_loss_keeps_its_position_when_frontiers_decide_the_order() -> None:
    """The lease expired, and the id was granted again at g 6."""
    feed = Feed.granted(AB)
    feed.events(("b", 0), ("b", 1), ("a", 9))
    feed.answer(skipped(3, 0, 9))
    feed.answer(grant(AB, g=6, clock={"a": 1, "b": 2}, former=AB, generation=2, continuous=False))
    feed.stamps(("b", 1, 2, 0, {}), ("b", 2, 4, 1, {}), ("a", 1, 5, 9, {}), control_g=6, g=6)
    assert told(feed) == [(2, "b"), (3, "lost"), (4, "b"), (5, "a")]
