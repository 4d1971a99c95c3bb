"""`make_state`: the second argument of a service's handler."""

from typing import TYPE_CHECKING

from totalorder.subscriber.event import Event
from totalorder.testing.events import make_event

if TYPE_CHECKING:
    from totalorder.service.scratch import ScratchState


def make_state(*rows: object, event: Event | None = None, rules: int = 1) -> "ScratchState":
    """Create a State with which a test calls a service's handlers as plain functions. It needs no database.

        ann = Account("ann", 10)
        assert transfer(Transfer(source="ann", target="bob", amount=7), make_state(ann)) == "accepted"
        assert ann.balance == 3

    All calls count as one event, so nothing is dropped when a handler raises. To test that, the values that columns
    accept, or foreign keys, run the service in a MemoryDomain.

    Args:
        *rows: The rows that exist. The handlers change these objects.
        event: The result of `make_event`, for `state.event` and `state.time`.
        rules: For `state.rules`.

    Returns:
        The state. Its `timers` maps each timer's name and key to its time. Its `outputs` lists the published
        events, each with `topic`, `key`, `value` and `headers`.
    """
    from totalorder.service.scratch import scratch_state  # it needs SQLAlchemy

    return scratch_state(rows, event or make_event("test"), rules)
