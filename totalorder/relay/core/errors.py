"""The errors of relays and their clients."""

from typing import Literal, NamedTuple

from totalorder.errors import Error

Code = Literal[
    "bad_request",
    "unauthorized",
    "forbidden",
    "not_served",
    "wrong_order",
    "position_expired",
    "contradiction",
    "history_lost",
    "too_large",
    "token_expired",
    "busy",
    "unavailable",
    "stopping",
]


class CodeInfo(NamedTuple):
    """The HTTP status of a refusal, and whether the same request may succeed later or at another relay."""

    status: int
    retry: bool


CODES: dict[Code, CodeInfo] = {
    "bad_request": CodeInfo(400, retry=False),
    "unauthorized": CodeInfo(401, retry=False),
    "forbidden": CodeInfo(403, retry=False),
    "not_served": CodeInfo(404, retry=False),
    "wrong_order": CodeInfo(409, retry=False),
    "position_expired": CodeInfo(410, retry=False),
    "contradiction": CodeInfo(409, retry=False),
    "history_lost": CodeInfo(409, retry=False),
    "too_large": CodeInfo(413, retry=False),
    "token_expired": CodeInfo(401, retry=True),
    "busy": CodeInfo(503, retry=True),
    "unavailable": CodeInfo(503, retry=True),
    "stopping": CodeInfo(503, retry=True),
}


class Refusal(Error):
    """A relay refuses a request or ends a connection. The client receives the code, the message and the remedy."""

    def __init__(self, code: Code, what: str, *, remedy: str = "") -> None:
        super().__init__(what, remedy=remedy)
        self.code = code


class AccessDenied(Error):
    """A relay rejected the token, or the token does not allow the request."""


class RelayUnavailable(Error):
    """No relay served the client within the time allowed."""


class DomainRecreated(Error):
    """The domain was recreated or restored while the relay was running, so its positions mean something else."""


def quoted(text: str, limit: int = 80) -> str:
    """Return a client's text for use in a message: quoted, escaped and shortened."""
    return repr(text[:limit]) + ("..." if len(text) > limit else "")
