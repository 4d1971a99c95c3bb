"""The thread that reads one site."""

import threading

import pytest
from waiting import wait_until

from totalorder.errors import EventsLost
from totalorder.sites.session.threads import ThreadFollower, Update


def test_a_full_follower_passes_on_every_update_and_then_its_error():
    sent, taken = [Update([], number, number) for number in range(6)], []

    def updates():
        yield from sent
        raise EventsLost("deleted")

    follower = ThreadFollower("site", updates(), 2, threading.Event())
    with pytest.raises(EventsLost, match="deleted"):
        wait_until(lambda: taken.append(follower.take()), "the error")
    assert [update for update in taken if update is not None] == sent
