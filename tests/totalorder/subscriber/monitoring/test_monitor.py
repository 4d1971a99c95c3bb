"""What the Monitor reports and how often, on a simulated clock."""

import logging
from itertools import pairwise
from types import SimpleNamespace
from typing import NamedTuple

import pytest
from builders.sources import src

from totalorder.subscriber.delivery.effects import DeliverLost, Finished
from totalorder.subscriber.delivery.waits import Wait
from totalorder.subscriber.monitoring.monitor import Changed, Granted, News, Stalled
from totalorder.subscriber.monitoring.reporter import Reporter

STAMPS = Wait(kind="stamps", topic="a", source=src("a"), offset=7, stamps_partition=1)
EVENT = Wait(kind="event", topic="b", source=src("b"), offset=3, g=9)


class LogEntry(NamedTuple):
    level: int
    text: str
    news: News | None = None


class Watched:
    """A Reporter that is checked once a second. Only its reports are kept."""

    def __init__(self) -> None:
        self.watch = Reporter("s", "d", 10.0, lambda: self.now, lambda: 0.0)
        self.watch._report = lambda *entry: self.logged.append((self.now, LogEntry(*entry)))
        self.now = 100.0
        self.logged: list[tuple[float, LogEntry]] = []

    def check(self, *waits: Wait, seconds: int = 1, silent_s: float = 0.0) -> list[LogEntry]:
        """Advance the clock and return the reports made meanwhile."""
        before = len(self.logged)
        for _ in range(seconds):
            self.watch.update(self.now, waits, silent_s=silent_s)
            self.now += 1
        return [entry for _, entry in self.logged[before:]]

    def stamped(self, incarnation: int, partition: int, age_s: float) -> list[LogEntry]:
        """Pass a batch of stamps and return the reports that it causes."""
        before = len(self.logged)
        self.watch.stamped(SimpleNamespace(incarnation=incarnation, partition=partition, time_ms=0), age_s)
        return [entry for _, entry in self.logged[before:]]


@pytest.fixture
def watched() -> Watched:
    return Watched()


def test_short_wait_is_not_logged(watched: Watched) -> None:
    for offset in range(200):
        wait = Wait(kind="stamps", topic="a", source=src("a"), offset=offset, stamps_partition=0)
        assert watched.check(wait, seconds=3) == []
    assert watched.check(seconds=3_600) == []  # an idle topic is not a stall
    assert watched.watch.hold is None


def test_wait_is_logged_then_reported_as_a_stall_with_backoff_until_it_ends(
    watched: Watched,
) -> None:
    watched.check(STAMPS, seconds=7_200)
    assert [(entry.level, entry.news is None) for _, entry in watched.logged[:2]] == [
        (logging.INFO, True),
        (logging.WARNING, False),
    ]
    times = [at - 100 for at, _ in watched.logged]
    assert times[:8] == [3, 10, 20, 40, 80, 160, 320, 640]
    assert {later - before for before, later in pairwise(times[7:])} == {600}
    (over,) = watched.check(EVENT)
    assert over.news == Stalled(wait=STAMPS, for_s=7_200, stamps_s=None, over=True)
    assert over.text == (
        "subscriber 's' of domain 'd' is no longer waiting for the stamps of event a[0]@7 of topic 'a', in stamps "
        "partition 1; the wait took 7200 s"
    )
    assert watched.check(seconds=100) == []


def test_stall_message_has_cause_location_duration_and_remedy(watched: Watched) -> None:
    watched.check()
    watched.stamped(1, 0, 0.0)
    _, stall = watched.check(STAMPS, seconds=11)
    assert stall.text == (
        "subscriber 's' of domain 'd' has waited 10 s for the stamps of event a[0]@7 of topic 'a', in stamps "
        "partition 1. The last stamps arrived 11 s ago. "
        "Check that `totalorder sequence` is running for domain 'd' and reads topic 'a'"
    )
    assert stall.news == Stalled(wait=STAMPS, for_s=10, stamps_s=11)
    assert watched.watch.stalled


def test_reading_history_is_logged_but_is_not_a_stall(watched: Watched) -> None:
    entries = watched.check(Wait(kind="history", topic="d.stamps"), seconds=200)
    assert [(entry.level, entry.news) for entry in entries] == [(logging.INFO, None)] * 4
    assert not watched.watch.stalled


def test_oldest_wait_is_reported_and_the_next_gets_a_grace_period(watched: Watched) -> None:
    watched.check(EVENT)
    watched.check(EVENT, STAMPS, seconds=50)
    hold = watched.watch.hold
    assert hold is not None
    assert (hold.wait, hold.for_s) == (EVENT, 50)
    entries = watched.check(STAMPS, seconds=20)
    assert [(entry.news.wait, entry.news.over) for entry in entries if isinstance(entry.news, Stalled)] == [
        (EVENT, True),
        (STAMPS, False),
    ]


def test_waits_shorter_than_a_stall_are_logged_at_most_once_a_minute(watched: Watched) -> None:
    for offset in range(100):
        watched.check(Wait(kind="event", topic="a", source=src("a"), offset=offset, g=offset), seconds=5)
    assert len(watched.logged) == 9  # in 500 s
    assert {entry.level for _, entry in watched.logged} == {logging.INFO}


def test_time_without_polling_does_not_count_as_waiting(watched: Watched) -> None:
    watched.check(STAMPS)
    watched.now += 3_600
    assert watched.check(STAMPS) == []
    hold = watched.watch.hold
    assert hold is not None
    assert hold.for_s == 2


def test_unreachable_broker_explains_all_other_waits(watched: Watched) -> None:
    watched.check(STAMPS, seconds=5)
    watched.watch.renewal_sent()
    entries = watched.check(STAMPS, seconds=15, silent_s=1)
    assert [entry.news.wait.kind for entry in entries if isinstance(entry.news, Stalled)] == ["broker"]
    assert [entry.text for entry in entries][-1].endswith(
        "for a response from a Kafka broker. Check that the broker is running"
    )
    entries = watched.check(STAMPS, seconds=5)
    assert [entry.news for entry in entries] == [Stalled(wait=Wait(kind="broker"), for_s=15, stamps_s=None, over=True)]


def test_unanswered_renewal_is_a_stall(watched: Watched) -> None:
    watched.check()
    watched.watch.renewal_sent()
    watched.check(seconds=5)
    watched.watch.renewal_sent()  # a repeated renewal does not restart the wait
    entries = watched.check(seconds=7)
    assert "10 s for the sequencer's response to the lease renewal. Check that" in entries[-1].text
    watched.watch.renewal_done()
    (over,) = watched.check(seconds=5)
    assert isinstance(over.news, Stalled)
    assert over.news.over


def test_grants_and_changes_reach_the_log_and_callbacks(watched: Watched) -> None:
    watched.watch.granted(5, ("a", "b"), 1, first=True)
    watched.watch.granted(9, tuple(f"t{number}" for number in range(12)), 4, first=True)
    watched.watch.switched(Finished(g=9, reason="unsubscribed"))
    assert watched.watch.holds_back(None)
    first, again, changed = (entry for _, entry in watched.logged)
    assert first.text == "granted to subscriber 's' of domain 'd' at g 5: topics a, b (generation 1)"
    assert first.news == Granted(g=5, topics=("a", "b"), generation=1)
    assert again.text.endswith("t9 and 2 more (generation 4, after generation 3 of another process)")
    assert changed == LogEntry(
        level=logging.INFO,
        text="subscriber 's' of domain 'd' continues after g 9 with topics none",
        news=Changed(g=9, topics=()),
    )


def test_sequencer_recovery_is_logged_once(watched: Watched) -> None:
    logged = [len(watched.stamped(incarnation, 0, 0.0)) for incarnation in (1, 1, 2, 1, 2, 3)]
    assert logged == [0, 0, 1, 0, 0, 1]


def test_stamps_backlog_is_not_a_stall(watched: Watched) -> None:
    """While a backlog of stamps is being read, it is unknown whether any are missing."""
    other = Wait(kind="stamps", topic="b", source=src("b"), offset=7, stamps_partition=0)
    for _ in range(60):
        watched.stamped(1, 1, 3_600.0)
        assert watched.check(STAMPS) == []
    entries = watched.check(STAMPS, seconds=11)
    assert [entry.news for entry in entries if entry.news] == [Stalled(wait=STAMPS, for_s=10, stamps_s=10)]
    for _ in range(60):
        watched.stamped(1, 1, 9.0)  # fresh stamps that do not include the awaited ones
        watched.stamped(1, 0, 3_600.0)
        watched.check(STAMPS, other)
    assert watched.watch.hold is not None
    assert (watched.watch.hold.wait, watched.watch.hold.for_s) == (STAMPS, 72)
    watched.stamped(1, 1, 11.0)
    (over,) = watched.check(STAMPS)
    assert isinstance(over.news, Stalled)
    assert over.news.over


def test_losses_are_counted_and_logged_once_a_minute(watched: Watched) -> None:
    for at in range(130):
        watched.now = float(at)
        watched.watch.lost(DeliverLost("a", src("a"), at, at + 1, n=1, g=7, tag=None, sequence=1, found=at + 1))
    logged = [(at, entry.text) for at, entry in watched.logged]
    begin = "subscriber 's' of domain 'd' skips records that Kafka has deleted: "
    more = ", and 59 more losses since the last report"
    assert logged == [(at, f"{begin}a[0]@{at}, at g 7{more if at else ''}") for at in (0, 60, 120)]
