"""The metrics of a domain as Kafka shows it. `totalorder status --metrics-port` and the sequencer serve them."""

from collections.abc import Iterator
from typing import get_args

from prometheus_client.core import Metric

from totalorder.monitoring.assessment import (
    DeliveryState,
    DeliveryStatus,
    DomainStatus,
    Kind,
    SubscriptionState,
    parked_by_id,
)
from totalorder.monitoring.families import Families
from totalorder.monitoring.server import Health
from totalorder.sequencer.wire.condition import ServiceState

MAX_SUBSCRIPTIONS = 100
"""Only this many subscriptions get series of their own: those with losses, then those with the most lag."""


def domain_metrics(families: Families, status: DomainStatus | None) -> Iterator[Metric]:
    """Yields the metrics of the job, the brokers and transactions. `status` is None if there is no observation."""
    gauge = families.gauge
    is_complete = status is not None and status.kafka_responds
    yield gauge("domain_observed", "1 if the last observation of the domain was complete.", is_complete)
    if status is None:
        return
    job, brokers = status.job, status.brokers
    found = {problem.kind for problem in status.problems}
    problems = {kind: kind in found for kind in get_args(Kind)}
    yield gauge("domain_problem", "1 for each kind of problem that `totalorder status` reports.", problems, "kind")
    if brokers.up:
        yield gauge(
            "domain_offline_partitions", "Partitions of the domain without a leader.", brokers.offline_partitions
        )
    is_up = None if job.state == "unknown" else job.state == "running"
    yield gauge("domain_job_up", "1 if the job writes heartbeats, with or without events.", is_up)
    if not status.kafka_responds:
        return
    yield gauge("domain_standby_sampling", "1 if a standby sampler writes the slice log.", job.standby_sampling)
    yield gauge("domain_lag_events", "Committed events and requests without a stamp.", job.lag_events)
    yield gauge("domain_lag_seconds", "The age of the oldest of them.", job.lag_s)
    yield gauge("domain_lost_events", "Events that Kafka deleted before they were stamped.", job.lost_events)
    yield gauge("domain_position", "The newest global sequence number on the stamps topic.", job.g)
    yield gauge("domain_topics", "Kafka topics that the job reads.", len(status.topics))
    yield gauge("domain_control_records", "Records on the control topic.", status.control_records)
    oldest_s = max((each.age_s or 0 for each in status.transactions), default=0)
    yield gauge("domain_open_transaction_seconds", "The age of the oldest open transaction, or 0.", oldest_s)
    blocked = sum(each.blocked_events for each in status.transactions)
    yield gauge("domain_blocked_events", "Events that open transactions hold back.", blocked)


def _delivery_metrics(families: Families, delivery: DeliveryStatus) -> Iterator[Metric]:
    gauge = families.gauge
    states = {state: state == delivery.state for state in get_args(DeliveryState)}
    yield gauge("domain_delivery", "1 for the current state of delivery.", states, "state")
    yield gauge("domain_waiting_subscriptions", "Subscriptions that an outage holds up.", len(delivery.waiting))
    left_s = {limit.kind: limit.left_s for limit in delivery.limits if limit.left_s is not None}
    yield gauge("domain_outage_left_seconds", "The time until each limit while the job is down.", left_s, "limit")


def _subscription_metrics(families: Families, status: DomainStatus) -> Iterator[Metric]:
    counts = {state: sum(each.state == state for each in status.subscriptions) for state in get_args(SubscriptionState)}
    yield families.gauge("domain_subscriptions", "The subscriptions in each state.", counts, "state")
    shown = [each for each in status.subscriptions if each.state != "expired"][:MAX_SUBSCRIPTIONS]
    slow = {each.id: each.state == "slow" for each in shown if each.state != "lost"}
    lost = {each.id: each.lost_events for each in shown if each.state == "lost"}
    yield families.gauge("subscription_lost_events", "Unread events that Kafka has deleted, if any.", lost, "id")
    yield families.gauge("subscription_slow", "1 if `totalorder status` reports it as slow.", slow, "id")
    for name, field, text in (
        ("lag_events", "lag_events", "Ordered events after the saved progress. A live subscription's need no stamp."),
        ("lag_seconds", "lag_s", "How long the oldest of them has waited."),
        ("lease_left_seconds", "lease_left_s", "The time until the lease expires."),
        ("generation", "generation", "Rises with each new process of the id and each change of its topics."),
    ):
        yield families.gauge(f"subscription_{name}", text, {each.id: getattr(each, field) for each in shown}, "id")


def _parking_metrics(families: Families, status: DomainStatus) -> Iterator[Metric]:
    counts = dict(parked_by_id(status.parked).most_common(MAX_SUBSCRIPTIONS))
    yield families.gauge("subscription_parked_events", "Its events on dead-letter topics, if any.", counts, "id")
    unread = sum(each.events is None for each in status.parked)
    yield families.gauge("domain_unread_dead_letter_topics", "Dead-letter topics that `status` cannot read.", unread)


def _replica_metrics(families: Families, status: DomainStatus) -> Iterator[Metric]:
    gauge = families.gauge
    shown = status.replicas[:MAX_SUBSCRIPTIONS]
    states = {(each.id, state): state == each.state for each in shown for state in get_args(ServiceState)}
    yield gauge("subscription_service_state", "1 for the saved state of a service's replica.", states, "id", "state")
    kept = {each.id: each.kept_events for each in shown}
    yield gauge("subscription_kept_events", "Dropped events that the replica keeps for an operator.", kept, "id")


def _federation_metrics(families: Families, status: DomainStatus) -> Iterator[Metric]:
    gauge, labels = families.gauge, ("federation", "id")
    shown = {(each.federation, each.id): each for each in status.federation_ids[:MAX_SUBSCRIPTIONS]}
    lags = {key: each.lag_s for key, each in shown.items()}
    yield gauge("federation_id_lag_seconds", "How far this site's newest slice is past its position.", lags, *labels)
    slow = {key: each.state in ("slow", "stopped") for key, each in shown.items() if each.state != "unknown"}
    yield gauge("federation_id_slow", "1 if `totalorder status` reports it as slow or stopped.", slow, *labels)
    waits = {(*key, each.slowest_site): each.state == "waiting" for key, each in shown.items() if each.slowest_site}
    yield gauge("federation_id_waiting", "For its slowest site: 1 if it lags because of it.", waits, *labels, "site")
    generations = {key: each.generation for key, each in shown.items()}
    yield gauge("federation_id_generation", "Rises with each new process of the id.", generations, *labels)


class StatusMetrics:
    """The component for `totalorder status`. Its loop sets `status`."""

    name = "status"

    def __init__(self, domain: str) -> None:
        self.families = Families(domain=domain)
        self.status: DomainStatus | None = None

    def health(self) -> Health:
        """The exporter is ready if it has something to report, even if that is an outage."""
        return Health(state="no observation" if self.status is None else "ok")

    def collect(self) -> Iterator[Metric]:
        """See `Component`."""
        status = self.status
        yield from domain_metrics(self.families, status)
        if status is not None and status.kafka_responds:
            yield from _delivery_metrics(self.families, status.delivery)
            yield from _subscription_metrics(self.families, status)
            yield from _parking_metrics(self.families, status)
            yield from _replica_metrics(self.families, status)
            yield from _federation_metrics(self.families, status)
