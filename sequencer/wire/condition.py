"""The condition that a service's replica reports to operators, and its field in a saved position."""

from typing import Any, Literal, NamedTuple, get_args

from totalorder.sequencer.wire.safe_json import number, text

MAX_DETAIL_CHARS = 300

ServiceState = Literal["serving", "held", "waiting", "differs"]


class ServiceCondition(NamedTuple):
    """Whether a replica applies events.

    Attributes:
        state: "waiting" means that it waits for a worker of another release.
        detail: One sentence without user data, of up to 300 characters.
        kept: The number of dropped events that the service keeps for an operator.
    """

    state: ServiceState
    detail: str
    kept: int


def encode_condition(condition: ServiceCondition) -> dict[str, object]:
    """Returns the JSON object of a condition."""
    detail = condition.detail[:MAX_DETAIL_CHARS].encode(errors="replace").decode()
    return condition._replace(detail=detail)._asdict()


def decode_condition(found: Any) -> ServiceCondition | None:
    """Returns None for anything else, such as a later release's state, so that the position remains readable."""
    try:
        condition = ServiceCondition(found["state"], text(found["detail"])[:MAX_DETAIL_CHARS], number(found["kept"]))
    except KeyError, TypeError, ValueError:
        return None
    return condition if condition.state in get_args(ServiceState) else None
