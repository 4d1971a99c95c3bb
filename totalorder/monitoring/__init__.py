"""Metrics, health checks and the status of a domain (see docs/operations/monitoring.md).

There are two views. A process describes itself: `server` serves `/metrics`, `/healthz` and `/readyz` for a component
from `jobs` or `nodes`. A domain is described from outside, by Kafka alone, so that a dead job can be reported too:
`observer` reads an `Observation` from Kafka, the pure `assessment` turns it into a `DomainStatus`, and `report`
and `domain_metrics` present that as text and as metrics.

No label takes its value from a topic's name, so the number of series does not depend on the number of topics.
"""
