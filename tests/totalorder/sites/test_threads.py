"""The thread that reads one site."""

import threading

import pytest
from waiting import wait_until

from totalorder.errors import EventsLost
from totalorder.sites.core.items import Item
from totalorder.sites.core.position import Within
from totalorder.sites.session.site_stream import after_event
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


def live_update(offsets, frontier_ms, g):
    items = [Item(5, None, "a", offset, within=Within(5, 0, 0, 0, offset, 0)) for offset in offsets]
    return Update(items, frontier_ms, g)


def test_a_slice_is_ordered_again_without_a_g_that_could_precede_the_event():
    updates = [live_update([1], 4, 7), None, live_update([2, 3], 4, 8), live_update([4], 5, 9)]
    found = filter(None, after_event(iter(updates), 6, Within(5, 0, 0, 0, 2, 0)))
    assert [([item.payload for item in one.items], one.g) for one in found] == [([3], 6), ([4], 9)]


def test_nothing_is_delivered_from_a_slice_that_lacks_the_event_or_has_it_with_another_key():
    updates = [live_update([1, 2, 3], 5, 7), live_update([4], 6, 8)]
    assert not any(after_event(iter(updates), 6, Within(5, 1, 0, 0, 2, 0)))
