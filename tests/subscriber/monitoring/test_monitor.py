"""What the Monitor reports and how often, on a simulated clock."""

import logging
from itertools import pairwise

import pytest
from builders.sources import src

from totalorder.subscriber.delivery.waits import Wait
from totalorder.subscriber.monitoring.monitor import Changed, Granted, LogEntry, Monitor, Stalled

STAMPS = Wait(kind="stamps", topic="a", source=src("a"), offset=7, stamps_partition=1)
EVENT = Wait(kind="event", topic="b", source=src("b"), offset=3, g=9)


class Watched:
    """A Monitor that is checked once a second. Only its reports are kept."""

    def __init__(self) -> None:
        self.watch = Monitor(id="s", domain="d", stalled_after_s=10.0)
        self.now = 100.0
        self.said: list[tuple[float, LogEntry]] = []

    def check(self, *waits: Wait, seconds: int = 1, silent_s: float = 0.0) -> list[LogEntry]:
        """Advance the clock and return the reports made meanwhile."""
        before = len(self.said)
        for _ in range(seconds):
            self.said += [(self.now, word) for word in self.watch.check(self.now, waits, silent_s=silent_s)]
            self.now += 1
        return [word for _, word in self.said[before:]]


@pytest.fixture
def watched() -> Watched:
    return Watched()


def test_what_comes_in_time_is_not_spoken_of(watched: Watched) -> None:
    for offset in range(200):
        wait = Wait(kind="stamps", topic="a", source=src("a"), offset=offset, stamps_partition=0)
        assert watched.check(wait, seconds=3) == []
    assert watched.check(seconds=3_600) == []  # an idle topic is not a stall
    assert watched.watch.hold is None


def test_a_wait_is_told_after_some_seconds_then_as_a_stall_then_more_and_more_seldom_and_its_end_once(
    watched: Watched,
) -> None:
    watched.check(STAMPS, seconds=7_200)
    assert [(word.level, word.news is None) for _, word in watched.said[:2]] == [
        (logging.INFO, True),
        (logging.WARNING, False),
    ]
    times = [at - 100 for at, _ in watched.said]
    assert times[:8] == [3, 10, 20, 40, 80, 160, 320, 640]
    assert {later - before for before, later in pairwise(times[7:])} == {600}
    (over,) = watched.check(EVENT)
    assert over.news == Stalled(wait=STAMPS, for_s=7_200, stamps_s=None, over=True)
    assert over.text == (
        "subscriber 's' of domain 'd' is no longer waiting for the stamps of event a[0]@7 of topic 'a', in stamps "
        "partition 1; the wait took 7200 s"
    )
    assert watched.check(seconds=100) == []


def test_a_stall_says_what_where_since_when_and_what_to_look_at(watched: Watched) -> None:
    watched.check()
    watched.watch.stamped(1, 0, 0.0)
    _, stall = watched.check(STAMPS, seconds=11)
    assert stall.text == (
        "subscriber 's' of domain 'd' has waited 10 s for the stamps of event a[0]@7 of topic 'a', in stamps "
        "partition 1. The last stamps arrived 11 s ago. "
        "Check that `totalorder sequence` is running for domain 'd' and reads topic 'a'"
    )
    assert stall.news == Stalled(wait=STAMPS, for_s=10, stamps_s=11)
    assert watched.watch.stalled


def test_history_that_is_read_is_spoken_of_and_no_stall(watched: Watched) -> None:
    words = watched.check(Wait(kind="history", topic="d.stamps"), seconds=200)
    assert [(word.level, word.news) for word in words] == [(logging.INFO, None)] * 4
    assert not watched.watch.stalled


def test_the_oldest_of_many_waits_is_told_and_a_stall_that_ends_gives_others_a_while(watched: Watched) -> None:
    watched.check(EVENT)
    watched.check(EVENT, STAMPS, seconds=50)
    hold = watched.watch.hold
    assert hold is not None
    assert (hold.wait, hold.for_s) == (EVENT, 50)
    words = watched.check(STAMPS, seconds=20)
    assert [(word.news.wait, word.news.over) for word in words if isinstance(word.news, Stalled)] == [
        (EVENT, True),
        (STAMPS, False),
    ]


def test_waits_that_end_before_they_are_stalls_are_told_once_in_a_minute_at_most(watched: Watched) -> None:
    for offset in range(100):
        watched.check(Wait(kind="event", topic="a", source=src("a"), offset=offset, g=offset), seconds=5)
    assert len(watched.said) == 9  # in 500 s
    assert {word.level for _, word in watched.said} == {logging.INFO}


def test_an_application_that_does_not_poll_waits_for_nothing(watched: Watched) -> None:
    watched.check(STAMPS)
    watched.now += 3_600
    assert watched.check(STAMPS) == []
    hold = watched.watch.hold
    assert hold is not None
    assert hold.for_s == 2


def test_a_broker_that_is_silent_explains_all_other_waits(watched: Watched) -> None:
    watched.check(STAMPS, seconds=5)
    watched.watch.renewal_sent()
    words = watched.check(STAMPS, seconds=15, silent_s=1)
    assert [word.news.wait.kind for word in words if isinstance(word.news, Stalled)] == ["broker"]
    assert [word.text for word in words][-1].endswith(
        "for a response from a Kafka broker. Check that the broker is running"
    )
    words = watched.check(STAMPS, seconds=5)
    assert [word.news for word in words] == [Stalled(wait=Wait(kind="broker"), for_s=15, stamps_s=None, over=True)]


def test_a_renewal_without_an_answer_is_no_sign_of_life(watched: Watched) -> None:
    watched.check()
    watched.watch.renewal_sent()
    watched.check(seconds=5)
    watched.watch.renewal_sent()  # a repeated renewal does not restart the wait
    words = watched.check(seconds=7)
    assert "10 s for the sequencer's response to the lease renewal. Check that" in words[-1].text
    watched.watch.renewal_done()
    (over,) = watched.check(seconds=5)
    assert isinstance(over.news, Stalled)
    assert over.news.over


def test_grants_and_changes_are_told_to_the_log_and_to_callbacks(watched: Watched) -> None:
    (first,) = watched.watch.granted(5, ("a", "b"), 1, 0)
    assert first.text == "granted to subscriber 's' of domain 'd' at g 5: topics a, b (generation 1)"
    assert first.news == Granted(g=5, topics=("a", "b"), generation=1)
    (again,) = watched.watch.granted(9, tuple(f"t{number}" for number in range(12)), 4, 3)
    assert again.text.endswith("t9 and 2 more (generation 4, after generation 3 of another process)")
    (changed,) = watched.watch.changed(9, ())
    assert changed == LogEntry(
        level=logging.INFO,
        text="subscriber 's' of domain 'd' continues after g 9 with topics none",
        news=Changed(g=9, topics=()),
    )


def test_a_recovered_sequencer_is_told_once(watched: Watched) -> None:
    said = [len(watched.watch.stamped(incarnation, 0, 0.0)) for incarnation in (1, 1, 2, 1, 2, 3)]
    assert said == [0, 0, 1, 0, 0, 1]


def test_what_is_far_behind_waits_for_nobody(watched: Watched) -> None:
    """While a backlog of stamps is being read, it is unknown whether any are missing."""
    other = Wait(kind="stamps", topic="b", source=src("b"), offset=7, stamps_partition=0)
    for _ in range(60):
        watched.watch.stamped(1, 1, 3_600.0)
        assert watched.check(STAMPS) == []
    words = watched.check(STAMPS, seconds=11)
    assert [word.news for word in words if word.news] == [Stalled(wait=STAMPS, for_s=10, stamps_s=10)]
    for _ in range(60):
        watched.watch.stamped(1, 1, 9.0)  # fresh stamps that do not include the awaited ones
        watched.watch.stamped(1, 0, 3_600.0)
        watched.check(STAMPS, other)
    assert watched.watch.hold is not None
    assert (watched.watch.hold.wait, watched.watch.hold.for_s) == (STAMPS, 72)
    watched.watch.stamped(1, 1, 11.0)
    (over,) = watched.check(STAMPS)
    assert isinstance(over.news, Stalled)
    assert over.news.over


def test_losses_are_counted_and_told_once_in_a_minute(watched: Watched) -> None:
    said = [(at, word.text) for at in range(130) for word in watched.watch.lost(f"a[0]@{at}", float(at))]
    begin = "subscriber 's' of domain 'd' skips records that Kafka has deleted: "
    more = ", and 59 more losses since the last report"
    assert said == [(0, f"{begin}a[0]@0"), (60, f"{begin}a[0]@60{more}"), (120, f"{begin}a[0]@120{more}")]
