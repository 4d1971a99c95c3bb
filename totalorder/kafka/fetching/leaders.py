"""Keeps the leaders and ids of the topics that a transport reads current, without blocking it."""

import math
from collections import Counter
from collections.abc import Mapping

from totalorder.errors import BrokerUnavailable, Error, SettingsError
from totalorder.kafka.connection.metadata import MetadataClient
from totalorder.kafka.connection.protocol import Cluster, merged
from totalorder.kafka.errors import ANSWER_S
from totalorder.kafka.fetching.background import Background
from totalorder.kafka.fetching.limits import FetchLimits

REFRESH_S = 5.0
"""No fetch reveals that a leader is cut off from the controller, or that a paused topic was deleted."""
_LONGEST_BACKOFF_S = 1.0
_ROUTINE_S = 0.5
"""How long the result of a periodic lookup may wait. Waking up for it would be much of an idle reader's cost."""


class Leaders:
    """Asks the brokers in turn. `cluster` is a new object after each response, and `topics` counts partitions."""

    def __init__(self, bootstrap_servers: str, kafka: Mapping[str, str], limits: FetchLimits) -> None:
        self._client = MetadataClient(bootstrap_servers, kafka, timeout_s=ANSWER_S)
        self.cluster = Cluster(brokers={}, topics={}, errors={})
        self.topics = Counter[str]()
        self.asked = frozenset[str]()
        """The topics that `cluster` covers."""
        self.failure: Error | None = None
        """Why the last lookup failed, if it did."""
        self._asking = self.asked
        self._lookup: Background[Cluster] | None = None
        self._least_s = self._backoff_s = max(0.01, limits.retry_backoff_ms / 1000)
        self._refresh_s = max(self._least_s, min(REFRESH_S, limits.metadata_max_age_ms / 1000))
        self._ended_at = -math.inf
        self._is_urgent = False

    def refresh_soon(self) -> None:
        """Asks for a lookup. Repeated ones back off."""
        self._is_urgent = True

    def start_with(self, cluster: Cluster, now: float) -> None:
        """Uses metadata that another client has just received in place of the first lookup."""
        if self._lookup is None and not self.asked:
            self.cluster, self._ended_at = cluster, now
            self.asked = self._asking = frozenset(cluster.topics)

    def step(self, now: float) -> float:
        """Takes the result of a lookup, or starts one that is due. Returns when to call again."""
        if self._lookup is None:
            is_new = self._is_urgent and not self._asking.issuperset(+self.topics)
            due_at = self._ended_at + (self._backoff_s if self._is_urgent else self._refresh_s)
            if now < due_at and not is_new:
                return due_at
            self.topics = +self.topics
            if not self.topics:
                return math.inf
            is_repeated = not is_new and now < due_at + _LONGEST_BACKOFF_S and self._is_urgent
            self._backoff_s = max(self._least_s, min(_LONGEST_BACKOFF_S, 1.5 * self._backoff_s * is_repeated))
            names = self._asking = frozenset(self.topics)
            self._lookup = Background("totalorder-leaders", lambda: self._client.describe(names, from_next=not is_new))
        if not self._lookup.future.done():
            is_routine = not self._is_urgent and self._asking <= self.asked
            return now + _ROUTINE_S if is_routine else self._lookup.check_at(now)
        result, self._lookup, self._ended_at = self._lookup.future, None, now
        try:
            self.cluster, self.asked, self._is_urgent = merged(self.cluster, result.result()), self._asking, False
            self.failure = None
        except (BrokerUnavailable, SettingsError) as error:  # The caller times the outage.
            self._is_urgent, self.failure = True, error
        return now

    def close(self) -> None:
        """Closes the connections, after a lookup in flight."""
        if self._lookup is None:
            self._client.close()
        else:
            self._lookup.future.add_done_callback(lambda _: self._client.close())
            self._lookup.join()
