"""The condition that a service's replica reports to operators, through its saved position and its metrics."""

from typing import Literal, NamedTuple


class ServiceCondition(NamedTuple):
    """Whether a replica applies events.

    Attributes:
        state: "waiting" means that it waits for a worker of another release.
        detail: One sentence without user data, of up to 300 characters.
        kept: The number of dropped events that the service keeps for an operator.
    """

    state: Literal["serving", "held", "waiting", "differs"]
    detail: str
    kept: int
