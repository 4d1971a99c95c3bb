"""Standbys, for the source of any Subscriber: its election, and its responses to the standbys' `sync`."""

import math
from collections.abc import Callable

from totalorder.errors import Error
from totalorder.kafka.transport import Transport
from totalorder.subscriber.api.call_guard import CallGuard
from totalorder.subscriber.api.source import SubscriptionSource
from totalorder.subscriber.options import Options
from totalorder.subscriber.standby.election import Candidate
from totalorder.subscriber.standby.turn import Turn
from totalorder.subscriber.sync.call import SyncCall


class StandbySource(SubscriptionSource):
    """With `standby`, call `_await_turn` before the start, `_respond_to_standbys` after it, and `_end_turn` last."""

    _guard: CallGuard
    _turn: Turn | None = None

    def _await_turn(self, transport: Transport, me: Candidate, options: Options) -> None:
        """Return when this process is the active one. `options` name the domain that holds the election."""
        turn = Turn(transport, me, options, is_working=lambda: not self._guard.failure)
        turn.wait(options.start_timeout_s)
        self._turn = turn

    def _respond_to_standbys(self) -> None:
        if self._turn is not None:
            self._turn.respond(self._sync_for_standbys)

    def _sync_for_standbys(self, wake: Callable[[], object]) -> SyncCall:
        return SyncCall(self, self._guard, self._check_failure, math.inf, wake, needs_acks=True)

    def _check_failure(self) -> None:
        """The error goes to the callers of other processes, so it has only the failure's class."""
        if (failure := self._guard.failure) is not None:
            raise Error(f"it has stopped with {type(failure).__name__}", remedy="Its log has the cause")

    def _end_turn(self) -> None:
        turn = self._turn
        self._turn = None
        if turn is not None:
            turn.end()
