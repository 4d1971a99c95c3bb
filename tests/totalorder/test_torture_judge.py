"""The violations that the checker of `make torture` detects."""

import pytest
from fault_injection.checker import Delivered, Place, late_causes, pairs, stored_twice, violations

LOGS: dict[Place, int] = {("a", 0, 0): 1, ("a", 0, 1): 2, ("b", 0, 0): 3, ("b", 0, 1): 4}


def told(*places: tuple[str, int], marked: tuple[int, ...] = ()) -> list[Delivered]:
    """Builds deliveries whose g is their index in `a0 a1 b0 b1`. Those at `marked` are flagged as redeliveries."""
    order = sorted(LOGS)
    return [
        Delivered((topic, 0, offset), LOGS[topic, 0, offset], order.index((topic, 0, offset)), at in marked)
        for at, (topic, offset) in enumerate(places)
    ]


GOOD = told(("a", 0), ("a", 1), ("b", 0), ("b", 1))


def found(*events: list[Delivered]) -> str:
    names = "stu"[: len(events)]
    return "; ".join(violations(LOGS, dict(zip(names, events, strict=True)), {name: {"a", "b"} for name in names}))


def test_checker_accepts_correct_deliveries() -> None:
    assert found(GOOD, GOOD) == ""
    again = told(("a", 0), ("a", 0), ("a", 1), ("b", 0), ("b", 1), marked=(1,))
    assert found(again, GOOD) == ""
    assert pairs({"s": GOOD, "t": again}) == 6


@pytest.mark.parametrize(
    ("events", "words"),
    [
        (GOOD[:3], "never got [('b', 0, 1)] (1 of 4)"),
        ([*GOOD, GOOD[0]], "got ('a', 0, 0) twice, without a tag"),
        (told(("a", 1), ("a", 0), ("b", 0), ("b", 1)), "got a[0]@0 after 1"),
        ([*GOOD[:3], Delivered(("b", 0, 1), 5, 3, marked=False)], "content that differs from Kafka's"),
        ([*GOOD, Delivered(("c", 0, 0), 5, 4, marked=False)], "must not receive"),
        ([*GOOD[:3], Delivered(("b", 0, 1), 4, 2, marked=False)], "at the same g 2"),
        ([*GOOD[:3], Delivered(("b", 0, 1), 4, -1, marked=False)], "with g -1 after g 2"),
        ([*GOOD, Delivered(GOOD[0].place, 1, 9, marked=True)], "an event with several g"),
        (told(("a", 0), ("b", 0), ("a", 1), ("b", 1)), "s and t: ('b', 0, 0) where the other has ('a', 0, 1)"),
        (told(("b", 0), ("b", 1), ("a", 0), ("a", 1)), "a cycle of 4 events"),
    ],
)
def test_checker_finds_each_violation(events: list[Delivered], words: str) -> None:
    assert words in found(events, GOOD)


def test_checker_finds_a_cause_after_its_effect() -> None:
    times = {1: (0.0, 0.1), 2: (0.2, 0.3), 3: (0.3, 0.4), 4: (1.0, 1.1)}
    assert late_causes([*GOOD, GOOD[0]], times) == []
    assert late_causes(told(("a", 0), ("b", 0), ("a", 1), ("b", 1)), times) == [], "2 and 3 are too close"
    assert late_causes(told(("b", 0), ("a", 0), ("a", 1), ("b", 1)), times) == [(("a", 0, 0), ("b", 0, 0))]
    assert late_causes(told(("b", 0), ("a", 0)), {3: times[3]}) == []


def test_a_value_that_kafka_holds_twice_is_reported_but_is_no_violation() -> None:
    logs = LOGS | {("b", 0, 2): 4}
    events = [*GOOD, Delivered(("b", 0, 2), 4, 4, marked=False)]
    assert violations(logs, {"s": events}, {"s": {"a", "b"}}) == []
    assert stored_twice(logs) == {4: [("b", 0, 1), ("b", 0, 2)]}


def test_checker_finds_a_cycle_of_three_subscribers() -> None:
    logs: dict[Place, int] = {("a", 0, 0): 1, ("b", 0, 0): 2, ("c", 0, 0): 3}
    topics = {"s": {"a", "b"}, "t": {"b", "c"}, "u": {"c", "a"}}
    orders = {"s": "ab", "t": "bc", "u": "ca"}
    events = {
        name: [Delivered((topic, 0, 0), "abc".index(topic) + 1, g, marked=False) for g, topic in enumerate(order)]
        for name, order in orders.items()
    }
    assert "a cycle of 3 events" in "; ".join(violations(logs, events, topics))
