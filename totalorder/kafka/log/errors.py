"""The errors of the log reader and the log writer."""

from totalorder.errors import BrokerUnavailable, Error
from totalorder.kafka.auth.history import REFUSED_REMEDY, LoginHistory
from totalorder.kafka.throttling import THROTTLING


class ReadDenied(Error):
    """The user has no permission to read `topic`."""

    def __init__(self, topic: str) -> None:
        super().__init__(
            f"Not authorized to read {topic}",
            remedy="Grant this user Read on the topic. `totalorder check` prints the ACLs",
        )
        self.topic = topic


def timed_out(what: str, reason: object, logins: LoginHistory, remedy: str) -> BrokerUnavailable:
    """Returns the error for a timeout. `reason` is the client's last error, if there is one."""
    if refusal := logins.recent_refusal:
        reason, remedy = f"the broker refused the login: {refusal}", REFUSED_REMEDY
    elif isinstance(reason, Error):
        remedy, reason = reason.remedy, reason.what
    hint = f"; last client error: {reason}" if reason else ""
    return BrokerUnavailable(f"{what}{hint}{THROTTLING.suffix()}", remedy=remedy)
