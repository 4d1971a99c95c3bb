"""The transitions of a live session."""

import pytest

from totalorder.subscriber.live.states import SessionState, Signal, State


def test_a_backlog_outlasts_deliveries_and_ends_with_the_stamps_in_the_lead():
    now = 0
    state = SessionState(lambda: now)
    for now, step, expected in (  # noqa: B007
        (0, Signal.STAMPED_DELIVERY, State.STAMPS_FIRST),
        (0, Signal.LIVE_DELIVERY, State.LIVE),
        (0, (501, 100), State.BACKLOG),
        (0, Signal.STAMPED_DELIVERY, State.BACKLOG),
        (0, Signal.BLOCKED, State.BACKLOG),
        (0, (0, 100), State.BACKLOG),
        (1, (101, 100), State.BACKLOG),
        (1, (100, 100), State.STAMPS_FIRST),
        (1.5, Signal.FOLLOWING, State.STAMPS_FIRST),
        (2, Signal.FOLLOWING, State.LIVE),
    ):
        state.signal(step) if isinstance(step, Signal) else state.weigh(*step)
        assert state.current is expected


@pytest.mark.parametrize("start", State)
def test_every_state_leads_back_to_live_delivery(start):
    state = SessionState(iter(range(10)).__next__)
    state.current = start
    state.signal(Signal.FEW_STAMPS)
    state.signal(Signal.FOLLOWING)
    assert state.current is State.LIVE
