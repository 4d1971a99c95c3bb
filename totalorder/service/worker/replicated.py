"""`PeerGate`: lets a region's replica apply an event only once another region has it too (docs/adr/0096).

The database then has nothing that a seal can undo. That covers results, reads and outputs in all its workers.
"""

import threading
import time
from itertools import takewhile

from totalorder.errors import SettingsError
from totalorder.service.batches.waits import MustWait
from totalorder.service.settings import Settings
from totalorder.subscriber.api.ordered_records import ADDED, SITE, is_copy
from totalorder.subscriber.batch import EventBatch
from totalorder.subscriber.event import Event
from totalorder.subscriber.options import Options
from totalorder.subscriber.standby.exported import REPLICATED_DIGEST, ExportRequester, export_options
from totalorder.subscriber.standby.messages import Committed

WAIT_S = 3.0
"""After this long, the replica counts as held."""
_CONNECTION = ("domain", "bootstrap_servers", "kafka", "client", "export")


class PeerGate:
    """The applier's thread calls the methods. It connects at the first event of a federation."""

    def __init__(self, settings: Settings) -> None:
        given = {name: settings.options[name] for name in _CONNECTION if name in settings.options}
        self._export = export_options(Options(topics=None, start="saved", id=settings.id, **given))
        self._has_one_topic = len(settings.options["topics"]) == 1
        self._requester = ExportRequester(self._export, REPLICATED_DIGEST)
        self._replicated = Committed(topic="", topic_id="", end=0)

    def close(self) -> None:
        """Disconnect."""
        self._requester.close()

    def admit(self, events: EventBatch[Event]) -> EventBatch[Event]:
        """Return the first events that no seal can undo, and at least one. Raises MustWait."""
        if self._has_one_topic and self._is_safe(events[-1]):
            return events

        deadline = time.monotonic() + WAIT_S
        while not self._is_safe(events[0]):
            self._replicated = self._request(deadline)
            if self._replicated.topic != events[0].kafka_topic:
                raise SettingsError(
                    f"Wrong export: {self._export.id!r} writes to {self._replicated.topic}, so it cannot report "
                    f"whether another region has the events of {events[0].kafka_topic}",
                    remedy="Read one ordered topic of a federation, and name the export that writes it",
                )
        return events.split(sum(1 for _ in takewhile(self._is_safe, events)))[0]

    def _is_safe(self, event: Event) -> bool:
        replicated = self._replicated
        if event.offset < replicated.end and event.topic_id == replicated.topic_id:
            return True
        return not _is_from_site(event)

    def _request(self, deadline: float) -> Committed:
        responded = threading.Event()
        waiter = self._requester.open(responded.set)
        left_s = deadline - time.monotonic()
        if left_s <= 0 or not responded.wait(left_s):
            self._requester.drop(waiter)
            what, remedy = self._requester.reason()
            raise MustWait(f"A seal could still undo the event, so the replica waits for {what}", remedy=remedy)

        assert waiter.response is not None, "it was woken"
        assert waiter.response.committed is not None, "the requester accepts no other response"
        return waiter.response.committed


def _is_from_site(event: Event) -> bool:
    """Return whether the export of a federation has written a record."""
    headers = event.headers
    return len(headers) > len(ADDED) and headers[-len(ADDED) - 1][0] == SITE and is_copy(headers)
