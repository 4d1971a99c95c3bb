"""The metrics and health of the sequencer, the lineage job and standby samplers.

The jobs measure their lag against Kafka in a thread of their own, so it keeps rising while Spark is stuck.
"""

import time
from collections import Counter
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Any, Protocol

from prometheus_client import Histogram
from prometheus_client.core import Metric

from totalorder.kafka.kafka_python.probe import KafkaProbe
from totalorder.kafka.topic_ids import NamedPartition
from totalorder.monitoring.assessment import DomainStatus
from totalorder.monitoring.backlog import backlogs
from totalorder.monitoring.domain_metrics import domain_metrics
from totalorder.monitoring.families import Families
from totalorder.monitoring.observer import DomainObserver
from totalorder.monitoring.server import Health, Refresher, serving

_BATCH_S = (0.05, 0.1, 0.2, 0.5, 1, 2, 5, 10, 30, 60, 300)
_COUNTED = {
    "events": "Events that were stamped.",
    "controls": "Requests that were processed.",
    "grants": "Subscription requests that were granted.",
    "rejections": "Requests that were rejected.",
    "unsigned": "Requests that were rejected for lack of a valid signature.",
    "unroutable": "Events that were skipped because they have no valid topic.",
}


class JobSettings(Protocol):
    """The settings that both jobs have."""

    @property
    def domain(self) -> str: ...
    @property
    def bootstrap_servers(self) -> str: ...
    @property
    def kafka(self) -> Mapping[str, str]: ...
    @property
    def metrics_port(self) -> int | None: ...
    @property
    def metrics_host(self) -> str: ...


class SequencerJob(Protocol):
    """What the metrics need from a `Sequencer`."""

    @property
    def is_ready(self) -> bool: ...
    @property
    def broker_is_away(self) -> bool: ...
    @property
    def stands_still_s(self) -> float: ...


class FinishedBatch(Protocol):
    """What the metrics need from a `BatchProgress`."""

    @property
    def figures(self) -> Mapping[str, Any]: ...
    @property
    def durations_ms(self) -> Mapping[str, int]: ...
    @property
    def looks(self) -> Mapping[str, Any]: ...


class SequencerMetrics:
    """The component for the sequencer. Pass each finished batch to `add`."""

    name = "sequencer"

    def __init__(self, settings: JobSettings, job: SequencerJob) -> None:
        self.families = Families(domain=settings.domain)
        self._settings, self._job = settings, job
        self._counts: Counter[str] = Counter()
        self._sampling: Mapping[str, Any] = {}
        self._durations = Histogram(
            "totalorder_sequencer_batch_seconds",
            "The duration of batches.",
            ["domain"],
            buckets=_BATCH_S,
            registry=None,
        )
        self._durations.labels(settings.domain)
        probe = KafkaProbe(settings.bootstrap_servers, settings.kafka)
        self._observer = DomainObserver(probe, settings.domain, subscriptions=False)
        self._domain = Refresher(self._observe, probe.close)
        self._was_ready = False

    @contextmanager
    def served(self) -> Iterator[int]:
        """Serves the metrics during the block, and yields the port. Raises SettingsError if it is in use."""
        assert self._settings.metrics_port is not None
        with serving(self, self._settings.metrics_port, self._settings.metrics_host) as port, self._domain:
            yield port

    def _observe(self) -> DomainStatus | None:
        self._was_ready |= self._job.is_ready  # Before that, the domain's topics may not exist.
        return self._observer.status() if self._was_ready else None

    def add(self, batch: FinishedBatch) -> None:
        """Counts a finished batch."""
        figures = batch.figures
        self._counts.update({name: figures.get(name, 0) for name in _COUNTED})
        self._counts["losses"] += sum(bool(each["lost"]) for each in (*figures["skipped"], *figures["retired"]))
        self._durations.labels(self._settings.domain).observe(batch.durations_ms.get("triggerExecution", 0) / 1000)
        self._sampling = batch.looks

    def health(self) -> Health:
        """The job is always live, because it exits by itself if it fails or stalls for too long."""
        if not self._job.is_ready:
            return Health(state="starting")
        if self._job.broker_is_away:
            return Health(state="broker unreachable")
        return Health(state="stalled" if self._job.stands_still_s else "ok")

    def collect(self) -> Iterator[Metric]:
        """See `Component`."""
        gauge, counter, sampling = self.families.gauge, self.families.counter, self._sampling
        for name, text in _COUNTED.items():
            yield counter(f"sequencer_{name}", text, self._counts[name])
        yield counter("sequencer_losses", "Losses of events that Kafka deleted unstamped.", self._counts["losses"])
        yield from self._durations.collect()
        yield gauge("sequencer_stall_seconds", "The duration of the current stall, or 0.", self._job.stands_still_s)
        yield gauge(
            "sequencer_sample_period_seconds",
            "The longest period of offset samples in the minute before the last batch.",
            sampling["longest_ms"] / 1000 if "longest_ms" in sampling else None,
        )
        yield gauge("sequencer_silent_partitions", "Partitions left out of offset samples.", sampling.get("silent"))
        yield from domain_metrics(self.families, self._domain.value)


class LineageJob(Protocol):
    """What the metrics need from a `Lineage`."""

    @property
    def written(self) -> Any: ...
    @property
    def offsets(self) -> Mapping[tuple[str, int], int] | None: ...
    @property
    def batch_s(self) -> float | None: ...
    @property
    def audit(self) -> Any: ...


class LineageMetrics:
    """The component for the lineage job."""

    name = "lineage"

    def __init__(self, settings: JobSettings, job: LineageJob) -> None:
        self.families = Families(domain=settings.domain)
        self._settings, self._job = settings, job
        self._probe = KafkaProbe(settings.bootstrap_servers, settings.kafka)
        self._lag = Refresher(self._measure_lag, self._probe.close)

    @contextmanager
    def served(self) -> Iterator[int]:
        """Serves the metrics during the block, and yields the port. Raises SettingsError if it is in use."""
        assert self._settings.metrics_port is not None
        with serving(self, self._settings.metrics_port, self._settings.metrics_host) as port, self._lag:
            yield port

    def _measure_lag(self) -> tuple[int, float | None] | None:
        if self._job.offsets is None:
            return None
        offsets = {NamedPartition(*at): offset for at, offset in self._job.offsets.items()}
        with self._probe.session():
            (backlog,) = backlogs(self._probe, [(offsets, self._probe.ends(offsets))])
            newest = self._probe.first_times(
                (at, end - 1, end) for at, end in backlog.targets.items() if at in backlog.pending
            )
        now_s = max([time.time(), *((time_ms or 0) / 1000 for time_ms in newest.values())])  # This clock may be behind.
        age_s = None if backlog.since_ms is None else max(0.0, now_s - backlog.since_ms / 1000)
        return sum(backlog.pending.values()), age_s if backlog.pending else 0.0

    def health(self) -> Health:
        """The job is always live, because it exits by itself if it fails or stalls for too long."""
        return Health(state="starting" if self._job.offsets is None else "ok")

    def collect(self) -> Iterator[Metric]:
        """See `Component`."""
        gauge, (records, age_s) = self.families.gauge, self._lag.value or (None, None)
        rows = dict(vars(self._job.written))
        yield self.families.counter("lineage_rows", "Rows that were written, or dropped, by kind.", rows, "kind")
        yield gauge("lineage_lag_records", "Records of the domain's own topics that are not in the tables.", records)
        yield gauge("lineage_lag_seconds", "The age of the oldest of them.", age_s)
        yield gauge("lineage_batch_seconds", "The duration of the last batch.", self._job.batch_s)
        audit = self._job.audit
        yield gauge(
            "audit_proven_position", "The position up to which all audits have passed.", audit and audit.proven_g
        )
        yield gauge(
            "audit_proof_age_seconds",
            "The age of the first batch that is not proven, or of the last audit if all are.",
            audit and audit.age_s,
        )
        yield gauge(
            "audit_violations",
            "Violations that the last run found, counted up to 1,000.",
            audit.violations if audit else {},
            "audit",
        )
        yield self.families.counter("audit_failures", "Runs of the audits that failed.", audit and audit.failures)
        services = audit.services if audit else []
        yield gauge(
            "audit_differing_events",
            "Events at which the last run found that the replicas of a service differ.",
            {row["service"]: row["differing"] for row in services},
            "service",
        )
        yield gauge(
            "audit_compared_events",
            "Events that the last run compared between the replicas of a service.",
            {row["service"]: row["compared"] for row in services},
            "service",
        )


class Standby(Protocol):
    """What the metrics need from a `StandbySampler`."""

    @property
    def writer(self) -> Any: ...
    @property
    def sampler(self) -> Any: ...


class SamplerMetrics:
    """The component for a standby sampler."""

    name = "sampler"

    def __init__(self, domain: str, standby: Standby) -> None:
        self.families, self._standby = Families(domain=domain), standby

    def health(self) -> Health:
        """A sampler is ready while it follows the slice log, whether or not it samples."""
        return Health(state="not connected" if self._standby.writer is None else "ok")

    def collect(self) -> Iterator[Metric]:
        """See `Component`."""
        gauge, sampler = self.families.gauge, self._standby.sampler
        yield gauge("sampler_active", "1 while this process samples offsets in place of the job.", sampler is not None)
        found = None if sampler is None else sampler.figures()
        period_s = None if found is None else (found.longest_period_ms + found.longest_ms) / 1000
        yield gauge("sampler_sample_period_seconds", "The longest period of samples in the last minute.", period_s)
        silent = None if found is None else found.silent_partitions
        yield gauge("sampler_silent_partitions", "Partitions left out of offset samples.", silent)
