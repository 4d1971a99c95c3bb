"""`SyncResponses`: an export's side of the `sync` of the services that read its topic (docs/adr/0083)."""

import math
import time
from collections.abc import Callable
from typing import Any

from totalorder.export.replicated import PeerResponses
from totalorder.export.settings import ExportSettings
from totalorder.export.sources import domains_of
from totalorder.export.topic import OrderedTopic
from totalorder.sites.subscribing import FederationSubscriptionSource
from totalorder.subscriber import Subscriber
from totalorder.subscriber.api.event_stream import StreamInternals
from totalorder.subscriber.options import Options
from totalorder.subscriber.standby.channel import connect
from totalorder.subscriber.standby.election import Candidate
from totalorder.subscriber.standby.messages import EXPORT_DIGEST, Committed
from totalorder.subscriber.standby.responder import Responder
from totalorder.subscriber.sync.call import SyncCall

_EXPECTED_S = 10.0
"""For this long after a request, another one is expected."""


class SyncResponses:
    """Responds from other threads until `close`. Create it once the subscriber has taken over the topic."""

    def __init__(self, settings: ExportSettings, topic: OrderedTopic, subscriber: Subscriber[Any]) -> None:
        self._topic, self._subscriber, self._source = topic, subscriber, StreamInternals(subscriber).source
        self._requested_at = -math.inf
        self._responder: Responder | None = None
        self._peers: PeerResponses | None = None

        home = domains_of(settings).get(settings.home or "") if settings.cdc is None else None
        if home is not None and len(topic.state.first_offsets) == 1:
            where: dict[str, Any] = {"domain": home.domain, "bootstrap_servers": home.servers, "kafka": home.kafka}
            options = Options(topics=None, start="saved", id=settings.id, **where)
            clients = connect(options)
            me = Candidate(nonce=self._source.options.nonce, digest=EXPORT_DIGEST, description="")
            self._responder = Responder(*clients, me, self._open_call, self._committed)
            if isinstance(self._source, FederationSubscriptionSource):
                self._peers = PeerResponses(settings, topic, self._source, options)

    def _open_call(self, wake: Callable[[], object]) -> SyncCall:
        self._requested_at = time.monotonic()
        return self._subscriber._sync_call(math.inf, wake, needs_acks=True)  # noqa: SLF001

    def _committed(self) -> Committed:
        return Committed(topic=self._topic.name, topic_id=self._topic.state.topic_id, end=self._topic.committed_end)

    @property
    def is_awaited(self) -> bool:
        """Whether a service's response waits only for a commit. An earlier commit would delay that one."""
        return self._responder is not None and self._responder.is_busy and self._source.tracker.awaits_acks

    @property
    def is_expected(self) -> bool:
        """Whether a request is likely to come soon."""
        return time.monotonic() < self._requested_at + _EXPECTED_S

    def close(self) -> None:
        """Stops responding."""
        if self._responder is not None:
            self._responder.close()
        if self._peers is not None:
            self._peers.close()
