"""`make_state`: the second argument of a service's handler."""

from typing import TYPE_CHECKING, Any

from totalorder.subscriber.event import Event
from totalorder.testing.events import make_event

if TYPE_CHECKING:
    from totalorder.service.scratch import ScratchState


def make_state(*rows: object, event: Event | None = None, rules: int = 1, **options: Any) -> "ScratchState":
    """Create a State with which a test runs a service's handlers. Its rows are in SQLite, in memory.

        ann = Account("ann", 10)
        assert make_state(ann).apply(transfer, Transfer(source="ann", target="bob", amount=7)) == "accepted"
        assert ann.balance == 3

    `apply` runs a handler as the service does: it checks values and constraints, and drops the changes of one that
    raises. A test can also pass the state to a function itself, and all such calls count as one event.

    Args:
        *rows: The rows that exist. They must satisfy their constraints. The handlers change these objects.
        event: The result of `make_event`, for `state.event` and `state.time`.
        rules: For `state.rules`.
        **options: The service's `defaults`, `sessions` and `context`, and its `models` if those include a Table.

    Returns:
        The state. Its `timers` maps each timer's name and key to its time. Its `outputs` lists the published
        events, each with `topic`, `key`, `value` and `headers`. Its `session` has the rows.
    """
    from totalorder.service.scratch import ScratchState  # it needs SQLAlchemy

    return ScratchState(rows, event or make_event("test"), rules, options)
