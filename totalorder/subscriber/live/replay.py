"""Resumes after events that have no stamps yet, by ordering them again without delivering them (docs/adr/0066)."""

import logging
from collections.abc import Callable

from totalorder.errors import SequencerUnavailable
from totalorder.sequencer.wire.position import Ahead
from totalorder.subscriber.fetch.ahead import rest_after
from totalorder.subscriber.fetch.resolve import unstamped_remedy
from totalorder.subscriber.live.output.deliverer import Deliverer
from totalorder.subscriber.live_position import LivePosition
from totalorder.subscriber.options import Options
from totalorder.subscriber.session.deadline import WARN_S

_LOG = logging.getLogger("totalorder.subscriber")
_WITH_JOB = "Start again when `totalorder sequence` is running and has caught up. The stamps then decide"


def replay(done: Ahead, deliverer: Deliverer, poll: Callable[[], bool], options: Options) -> None:
    """Pass the events of `done`, and verify them. The stamps later confirm them like this process's own deliveries.

    They get the delivery numbers up to 0, so they count as acknowledged, and the application's start at 1 as usual.
    `poll` reads more, and returns whether delivery has come closer.

    Raises:
        SequencerUnavailable: The events differ from those of `done`, or only the job can order them.
    """
    ledger = deliverer.ledger
    clock = options.clock
    timeout_s = options.start_timeout_s if options.id else options.outage_timeout_s
    who = f"subscriber {options.id!r}" if options.id else "a reader"

    def failure(why: str) -> SequencerUnavailable:
        return SequencerUnavailable(
            f"Cannot resume without the job: {who} of domain {options.domain!r} is at {done.events} events after g "
            f"{done.g}, which are not stamped yet, and {why}",
            remedy=unstamped_remedy(options.start) if isinstance(options.start, LivePosition) else _WITH_JOB,
        )

    ledger.last_delivered = -done.events
    rest = done
    advanced_at = clock()
    has_warned = False
    while rest.events:
        if (events := deliverer.skip(rest.events)) is not None:
            rest = rest_after(rest, events.sources, events.source, events.records.offsets, events.records.crcs)
            advanced_at = clock()
        elif deliverer.stamped.ready:
            raise failure("Kafka has deleted records among them")
        elif poll():
            advanced_at = clock()
        elif clock() >= advanced_at + timeout_s:
            raise failure(f"the slice log has not given the last {rest.events} within {timeout_s:g} s")
        elif clock() >= advanced_at + WARN_S and not has_warned:
            has_warned = True
            _LOG.warning(
                "%s cannot find its position in the slice log, and waits up to %g s for the job", who, timeout_s
            )

    if rest.checksum:
        raise failure("Kafka now has other events there, or another order")
    ledger.delivered_live = 0
