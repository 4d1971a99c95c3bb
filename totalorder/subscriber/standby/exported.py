"""The `sync` of a Subscriber with `export=` (docs/adr/0083).

1. The subscriber writes a request for the export's id, as a standby of that id would.
2. The export runs a `sync` of its own, and responds with the end of its committed records.
3. The subscriber waits for that end. The ordered topic's own end offset would not do, because Kafka may acknowledge a
   commit before it makes the records visible.
"""

from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING

from totalorder.errors import SettingsError
from totalorder.sequencer.wire.stamps import Source
from totalorder.subscriber.live.subscribing import LiveSubscription
from totalorder.subscriber.options import Options
from totalorder.subscriber.session.session import Session
from totalorder.subscriber.standby.channel import connect
from totalorder.subscriber.standby.election import SILENCE_S
from totalorder.subscriber.standby.messages import EXPORT_DIGEST, Message
from totalorder.subscriber.standby.requester import Requester, Waiter
from totalorder.subscriber.sync.horizon import ORDER
from totalorder.subscriber.sync.subscribing import SubscriptionTracker
from totalorder.subscriber.sync.tracker import Reason, Request
from totalorder.subscriber.validation import check_name

if TYPE_CHECKING:
    from totalorder.kafka.log.ends import DomainEnds

REPLICATED_DIGEST = "replicated"
"""The `digest` of a request for the end of the records that another region has too (docs/adr/0096)."""


def export_options(options: Options) -> Options:
    """Return a subscriber's options with the id and the domain of its export. Raises SettingsError."""
    remedy = 'Give the export\'s --id, or "DOMAIN/ID" if its domain or home has another name than this domain'
    if not isinstance(options.export, str):
        raise SettingsError(f"Invalid export: {options.export!r:.300}", remedy=remedy)
    domain, has_domain, name = options.export.rpartition("/")
    export = replace(options, id=name, domain=domain if has_domain else options.domain)
    try:
        check_name(export.id, export.domain)
    except SettingsError:
        raise SettingsError(f"Invalid export: {options.export!r:.300}", remedy=remedy) from None

    if (export.id, export.domain) == (options.id, options.domain):
        raise SettingsError(f"Invalid export: {name!r} is this subscriber's own id", remedy="Give each its own id")
    return export


class ExportRequester(Requester):
    """Writes requests with this digest to an export. `export` is the result of `export_options`."""

    def __init__(self, export: Options, digest: str) -> None:
        name = f"export {export.id!r}"
        silence = Reason(
            f"a response from {name} in domain {export.domain!r}",
            "Check that `totalorder export` is running with this --id and this release, and that its log shows no wait "
            "for a site. It responds only without --cdc, for a topic with one partition, and with --federation only at "
            f"its --home. If it has died, a standby takes over after {SILENCE_S:g} s",
        )
        super().__init__(name, silence)
        self._export = export
        self._kind = digest

    def open(self, wake: Callable[[], object]) -> Waiter:
        """See Requester. The first call starts the threads."""
        if not self._digest:
            self._start(partial(connect, self._export), self._kind)
        return super().open(wake)

    def _accepts(self, response: Message) -> bool:
        return response.committed is not None


class ExportTracker(SubscriptionTracker):
    """Holds each request back until the export has responded."""

    def __init__(
        self, session: Session, live: LiveSubscription | None, options: Options, returned: Callable[[], int]
    ) -> None:
        super().__init__(session, live, options, returned)
        export = export_options(options)
        self._export_id = export.id
        self._requester = ExportRequester(export, EXPORT_DIGEST)
        self._waiters: dict[Request, Waiter] = {}
        """The requests that have no target yet."""

    def open(self, wake: Callable[[], object], *, needs_acks: bool) -> Request:
        """See EndTracker."""
        with self.lock:
            request = super().open(wake, needs_acks=needs_acks)
            super().drop(request)
            self._waiters[request] = self._requester.open(partial(self._release, request))
        return request

    def _release(self, request: Request) -> None:
        with self.lock:
            if request in self._waiters:
                self.requests.append(request)
                self._changed.notify()

    def drop(self, request: Request) -> None:
        """See EndTracker."""
        with self.lock:
            super().drop(request)
            if (waiter := self._waiters.pop(request, None)) is not None:
                self._requester.drop(waiter)

    def reason(self, request: Request, idle: str = "") -> Reason:
        """See EndTracker."""
        waiter = self._waiters.get(request)
        return self._requester.reason() if waiter and waiter.response is None else super().reason(request, idle)

    def close(self) -> None:
        """See EndTracker."""
        self._requester.close()
        super().close()

    def _aim(self, kafka: "DomainEnds", requests: list[Request]) -> None:
        scope = self._scope()
        others = self._ends(kafka) if len(scope.topics) > 1 else {ORDER: scope.g}

        with self.lock:
            for request in requests:
                waiter = self._waiters.pop(request, None)
                if waiter is None or waiter.response is None or (committed := waiter.response.committed) is None:
                    continue  # it was dropped
                if committed.topic in scope.topics:
                    request.rest = others | {Source(committed.topic, committed.topic_id, 0): committed.end}
                else:
                    request.error = SettingsError(
                        f"Wrong export: {self._export_id!r} writes to {committed.topic}, which this subscriber does "
                        "not read",
                        remedy="Subscribe to the export's --to topic, or name the export that writes your topic",
                    )
            self.settle()
