"""The metrics and health of an export."""

import time
from collections.abc import Iterator

from prometheus_client.core import Metric

from totalorder.export.loop import Export
from totalorder.monitoring.families import Families
from totalorder.monitoring.server import Health
from totalorder.monitoring.subscribers import SubscriberCollector

_STUCK_S = 300.0
"""Every wait of an export ends much sooner, so only a restart helps after this long without a poll."""


class ExportMetrics:
    """The component for an export. It includes the metrics of its Subscriber."""

    name = "export"

    def __init__(self, export: Export, subscribers: SubscriberCollector, domain: str) -> None:
        self.families = Families(domain=domain, id=export.settings.id)
        self._export, self._subscribers = export, subscribers

    def health(self) -> Health:
        """An export is ready while it holds the id and polls."""
        if self._export.state == "ok" and time.monotonic() - self._export.polled_at > _STUCK_S:
            return Health(state="unresponsive", live=False)
        return Health(state=self._export.state)

    def collect(self) -> Iterator[Metric]:
        """See Component."""
        topic, selection, counter = self._export.topic, self._export.selection, self.families.counter
        yield counter("export_events", "Events and losses that this process has committed.", topic.committed)
        yield counter("export_commits", "Transactions that this process has committed.", topic.commits)
        yield counter("export_filtered", "Events that `--where` has dropped.", selection.dropped if selection else 0)
        yield from self._subscribers.collect()
