"""The benchmark's bank in several regions, with real brokers and jobs, and the replay that judges it."""

import json
import math

import pytest
from bank_regions.replay import Replay, Response
from regions import run_three, run_two


def assert_each_limit_was_reached(figures):
    for kind in ("correct", "accepted", "rejected", "postponed", "lost", "undone by the region's loss"):
        assert figures[kind] > 0, kind


@pytest.mark.long
@pytest.mark.broker
@pytest.mark.spark
@pytest.mark.timeout(900)
def test_two_regions_equal_a_replay_through_growth_a_cut_link_and_a_loss(tmp_path):
    """In CI, test_service_in_regions.py, test_service_through_a_seal.py and export/test_regions.py run regions."""
    assert_each_limit_was_reached(run_two(tmp_path))


@pytest.mark.long
@pytest.mark.broker
@pytest.mark.spark
@pytest.mark.timeout(3_000)
def test_three_regions_equal_a_replay_through_growth_kills_a_cut_link_and_a_loss(tmp_path):
    assert_each_limit_was_reached(run_three(tmp_path))


@pytest.mark.parametrize(
    ("response", "verdict"),
    [
        (Response("us", "first", "accepted", 15), "correct"),
        (Response("us", "first", None, 15), "stale"),
        (Response("us", "first", "rejected", 15), "wrong"),
        (Response("eu", "postponed", None, 45), "not found during a seal"),
        (Response("eu", "postponed", None, 55), "stale"),
        (Response("eu", "postponed", "rejected", 55), "correct"),
        (Response("us", "postponed", "accepted", 35), "wrong"),
        (Response("us", "lost", "accepted", 75), "undone by the region's loss"),
        (Response("eu", "lost", "accepted", 75), "wrong"),
    ],
)
def test_the_replay_excuses_only_the_stated_limits(response, verdict):
    def event(time_ms, name, **fields):
        return time_ms, json.dumps({"id": name, "target": "ann", "amount": 5} | fields)

    events = {
        "eu": [event(10, "first"), event(40, "meanwhile", source="ann", target="bob")],
        "us": [event(30, "postponed", source="ann", target="cy"), event(70, "lost")],
    }
    assert Replay(events, {"us": [(20, 50), (60, math.inf)]}).judge(response) == verdict
