"""Live frames: what a client accepts, and tails that outlive their confirmed events."""

import json

import pytest

from totalorder.errors import WireError
from totalorder.relay.core import tails
from totalorder.relay.core.frames import FrameEncoder, decode_frame
from totalorder.relay.core.lanes import Lane, live_page
from totalorder.relay.core.rings import RingStore
from totalorder.relay.core.spans import EventEntry, LiveEntry, LiveSpan, Span
from totalorder.relay.core.views import View
from totalorder.subscriber import Position

ORIGIN = Position("shop", "log", 0)
VIEW = View(frozenset({"a"}), live=True)


def record(offset):
    return "a", 0, "a", "id", 0, offset, None, b"%d" % offset, (), 0


def store(live, stamped):
    rings = RingStore(10**6, is_live=True)
    rings.add_live(LiveSpan("a", 0, (), (9,), [LiveEntry(0, *record(n), (5, 0, 0, 0, n), 9) for n in range(live)]))
    rings.add(Span("a", 0, stamped, [EventEntry(n + 1, *record(n)) for n in range(stamped)]))
    return rings


def frame_of(rings):
    lane = Lane(VIEW, ORIGIN)
    lane.advance(rings)
    return FrameEncoder("shop/log").live_websocket(str(ORIGIN), live_page(VIEW.page(rings, 0), lane, 0, None))


def test_a_frame_has_stamped_events_and_then_live_ones():
    entries, positions, through = decode_frame(frame_of(store(live=3, stamped=1))).decode(ORIGIN)
    assert [(entry.g, entry.value) for entry in entries] == [(1, b"0"), (0, b"1"), (0, b"2")]
    assert (positions[0], through) == (ORIGIN.at(1), positions[2])
    assert [(each.confirmed.g, each.window.events) for each in positions[1:]] == [(1, 1), (1, 2)]


FAULTS = {
    "disorder": lambda frame: frame["events"].reverse(),
    "duplicate": lambda frame: frame["events"].append(frame["events"][-1]),
    "no position": lambda frame: frame["events"][1].pop("position"),
    "another domain": lambda frame: frame.update(through=frame["through"].replace("shop", "bank")),
    "ends too early": lambda frame: frame.update(through=frame["events"][1]["position"]),
}


@pytest.mark.parametrize("fault", FAULTS)
def test_a_faulty_live_frame_is_refused(fault):
    frame = json.loads(frame_of(store(live=3, stamped=1)))
    FAULTS[fault](frame)
    with pytest.raises(WireError, match="Invalid frame from the relay"):
        decode_frame(json.dumps(frame)).decode(ORIGIN)


def test_a_tail_drops_old_confirmed_events_and_still_supplies_the_others(monkeypatch):
    monkeypatch.setattr(tails, "CONFIRMED_BYTES", 500)
    rings = store(live=5, stamped=3)
    tail = rings.tails["a"]
    assert (tail.low, tail.key_at(1), tail.key_at(2), tail.unconfirmed) == (2, None, (5, 0, 0, 0, 1), 2)
    assert [event["value"] for event in json.loads(frame_of(rings))["events"]] == [0, 1, 2, 3, 4]
    first = tail.span("a", None, max_bytes=0)
    spans = [first, tail.span("a", first, max_bytes=0)]
    assert [(span.base, [entry.offset for entry in span.entries]) for span in spans] == [(3, [3]), (3, [4])]
