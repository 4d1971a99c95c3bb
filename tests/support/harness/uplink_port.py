"""Runs an edge gateway with a list in place of the member's journal."""

import threading
from contextlib import contextmanager

from waiting import wait_until

from totalorder.edge.core.events import Place, StoredEvent
from totalorder.edge.uplink import Uplink

BOUND_S = 120


def event(number, value=None):
    return StoredEvent(Place(number, 7, number), "press", b"%d" % number if value is None else value, number)


class Port:
    """A member that always believes that it is elected."""

    member = "m"

    def __init__(self, events, *, group="hall", uplinked=None):
        self.events, self.group, self.vector = events, group, dict(uplinked or {})
        self.status, self.reachable, self.errors = {}, False, set()

    def set_reachable(self, reachable):
        self.reachable = reachable

    def elected(self):
        return self.reachable

    def read(self, vector, limit):
        return sorted(e for e in self.events if e.place.sequence > vector.get(e.place.source, 0))[:limit]

    def uplinked(self):
        return dict(self.vector)

    def report_checkpoint(self, vector):
        self.vector = dict(vector)

    def report_status(self, status):
        self.status = status
        self.errors.add(status["error"])

    def until_uplinked(self):
        expected = {e.place.source: e.place.sequence for e in self.events}
        wait_until(lambda: self.vector == expected, "all events are uplinked", bound_s=BOUND_S)

    def until_error(self, phrase):
        wait_until(lambda: any(phrase in (error or "") for error in set(self.errors)), phrase, bound_s=BOUND_S)


@contextmanager
def running(port, topic, servers, **options):
    stop = threading.Event()
    thread = threading.Thread(target=Uplink(topic, bootstrap_servers=servers, **options).run, args=(port, stop))
    thread.start()
    try:
        yield port
    finally:
        stop.set()
        thread.join(BOUND_S)
        assert not thread.is_alive()
