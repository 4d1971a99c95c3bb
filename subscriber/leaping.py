"""A process that may skip what is lost, and whose stamps are gone: its way to those that are left (docs/adr/0032)."""

from collections.abc import Callable

from totalorder.errors import EventsLost
from totalorder.sequencer.wire.control import Grant
from totalorder.subscriber.beginning import Beginning
from totalorder.subscriber.delivery.leap import Beyond
from totalorder.subscriber.delivery.machine import Delivery
from totalorder.subscriber.reading.choice import Choice
from totalorder.subscriber.stamps_log import Others
from totalorder.subscriber.subscribing import Subscribing
from totalorder.subscriber.transport import Transport

_MOST_ATTEMPTS = 5
"""So often in a row retention may take what was found before reading has gone on there."""
_NEXT = "The next Subscriber of this id goes on behind what is gone"


class Leaping:
    """From a loss of stamps until `beyond` has found where to go on. `others`: see StampsLog."""

    def __init__(
        self, transport: Transport, domain: str, subscribing: Subscribing, lost: EventsLost, others: Others
    ) -> None:
        self._transport, self._domain, self._subscribing = transport, domain, subscribing
        self._lost, self._others = lost, others
        self._attempts = 0

    def beyond(self, machine: Delivery, renew_grant: Callable[[], bool]) -> Beyond | None:
        """What stamps say behind the hole at which a machine has halted; None where this is to be asked again.

        Only a grant tells the clock of a topic that has no event left, so `renew_grant` asks for one of the same set,
        and says whether it could. EventsLost where this process cannot go on.
        """
        self._attempts += 1
        if self._attempts > _MOST_ATTEMPTS:
            raise self._stop("retention took more each time that it looked for what is left")
        if not machine.changes or isinstance(machine.changes[-1].answer, Grant):
            self._renew(machine, renew_grant)
        changes = machine.changes
        if changes[-1].lapse:
            raise self._stop("its lease has run out")
        topics = set(machine.topics).union(*(change.topics.values() for change in changes))
        partitions = len(self._subscribing.stamps_ends())
        beginning = Beginning(self._transport, self._domain, Choice(tuple(sorted(topics))), partitions, self._others)
        try:
            return beginning.beyond(machine.g, changes[-1].answer)
        except EventsLost as error:
            if not error.gone:
                raise
            return None  # of cuts, say, which a poll steps over
        finally:
            beginning.log.stop()

    def _renew(self, machine: Delivery, renew_grant: Callable[[], bool]) -> None:
        known = len(machine.changes)
        if not renew_grant():
            raise self._stop("a transaction of the application's is open, for which a new grant would wait")
        if any(not change.topics for change in machine.changes[known:-1]):
            # Somebody ended it meanwhile, and nobody has asked for another.
            self._subscribing.withdraw()
            raise self._subscribing.ended()

    def _stop(self, why: str) -> EventsLost:
        return EventsLost(f"{self._lost.what}; this process cannot go on behind them: {why}", remedy=_NEXT)
