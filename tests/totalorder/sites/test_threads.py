"""The thread that reads one site."""

import threading

import pytest
from waiting import wait_until

from totalorder.errors import EventsLost
from totalorder.sites.core.merge import Item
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


def test_a_follower_stops_reading_at_a_limit_in_bytes():
    made, taken = [], []

    def updates():
        for number in range(100):
            made.append(number - len(taken))
            yield Update([Item(number, number, "a", None, size=1 << 20)], number, number)

    def take():
        if len(made) - len(taken) >= 8 or len(made) == 100:
            taken.extend(filter(None, [follower.take()]))
        return len(taken) >= 20

    follower = ThreadFollower("site", updates(), 1_000, threading.Event())
    wait_until(take, "twenty updates")
    follower.close()
    assert max(made) <= 9
