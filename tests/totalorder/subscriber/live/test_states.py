"""The transitions of a live session."""

import pytest

from totalorder.subscriber.live.states import LiveState, SessionState, Signal


def test_a_backlog_outlasts_deliveries_and_ends_with_the_stamps_in_the_lead():
    now = 0
    state = SessionState(lambda: now)
    for now, step, expected in (  # noqa: B007
        (0, Signal.STAMPED_DELIVERY, LiveState.STAMPS_FIRST),
        (0, Signal.LIVE_DELIVERY, LiveState.LIVE),
        (0, (501, 100), LiveState.BACKLOG),
        (0, Signal.STAMPED_DELIVERY, LiveState.BACKLOG),
        (0, Signal.BLOCKED, LiveState.BACKLOG),
        (0, (0, 100), LiveState.BACKLOG),
        (1, (101, 100), LiveState.BACKLOG),
        (1, (100, 100), LiveState.STAMPS_FIRST),
        (1.5, Signal.FOLLOWING, LiveState.STAMPS_FIRST),
        (2, Signal.FOLLOWING, LiveState.LIVE),
    ):
        state.signal(step) if isinstance(step, Signal) else state.weigh(*step)
        assert state.current is expected


@pytest.mark.parametrize("start", LiveState)
def test_every_state_leads_back_to_live_delivery(start):
    state = SessionState(iter(range(10)).__next__)
    state.current = start
    state.signal(Signal.FEW_STAMPS)
    state.signal(Signal.FOLLOWING)
    assert state.current is LiveState.LIVE
