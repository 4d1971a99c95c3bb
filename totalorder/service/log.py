"""The logger of all parts of a service."""

import logging

from totalorder.errors import Error, EventRejected
from totalorder.subscriber.redaction import is_database_error, message_of, redacted

LOG = logging.getLogger("totalorder.service")
_MAX_CHARS = 1_000


def log_failure(level: int, text: str, error: BaseException, *, has_trace: bool = False) -> None:
    """Log an error without the data that it may quote. The whole error follows at the level DEBUG."""
    cause = getattr(error, "orig", None) if is_database_error(error) else None
    cause = cause or error
    why = ": ".join(filter(None, (type(cause).__name__, _plain_message(error)[:_MAX_CHARS])))
    LOG.log(level, "%s: %s", text, why, exc_info=redacted(error, _plain_message) if has_trace else None)
    LOG.debug("the whole error, which may quote rows:", exc_info=error)


def _plain_message(error: BaseException) -> str:
    """A handler works on rows, so any of its errors may quote one, as a KeyError does."""
    if isinstance(error, EventRejected):
        return error.kind
    return message_of(error) if isinstance(error, Error | OSError) or is_database_error(error) else ""
