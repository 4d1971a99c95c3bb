"""Applies the policy to the failures of one piece of work: an event, or a write of the position."""

import logging
import random
from collections import Counter

from totalorder.subscriber.event import describe_error
from totalorder.subscriber.handlers.policy import RULES, End, Kind, Retry, decide, retry_for
from totalorder.subscriber.monitoring.reporter import LOG
from totalorder.subscriber.positions.store import StoreConnections

_ROUTINE_CONFLICTS = 5
_RANDOM = random.SystemRandom()  # the application may have seeded the global generator


class Retries:
    """Counts failures by kind, logs each retry, and replaces the store's connections when the policy requires it."""

    def __init__(self, store: StoreConnections | None, *, can_park: bool = False) -> None:
        self._store = store
        self._can_park = can_park
        self._failures = Counter[Kind]()

    def after(self, kind: Kind, error: Exception, retry: Retry | None, what: str) -> float | End:
        """Return the policy's decision. `what` starts the log line."""
        self._failures[kind] += 1
        if RULES[kind].reconnects and self._store is not None:
            self._store.reconnect()

        retry = retry_for(kind, error, retry)
        decision = decide(kind, self._failures[kind], retry, can_park=self._can_park, jitter=_RANDOM.random())
        if not isinstance(decision, End):
            is_routine = kind is Kind.CONFLICT and self._failures[kind] <= _ROUTINE_CONFLICTS
            level = logging.INFO if is_routine else logging.WARNING
            LOG.log(level, "%s: %s; retrying in %g s", what, describe_error(error), round(decision, 3))
        return decision
