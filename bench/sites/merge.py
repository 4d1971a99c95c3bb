"""A federation: each server orders its own topics, and a subscriber merges the slices of the servers that it reads."""

from collections.abc import Sequence
from itertools import pairwise

import numpy as np

from totalorder.bench.sites.deployment import (
    SERVERS,
    TOPICS,
    Means,
    Population,
    Stop,
    delays,
    result_of,
    server_of,
    simulate,
)
from totalorder.bench.workload import Floats

SAMPLE_MS, HEARTBEAT_MS = 5.0, 200.0
"""The defaults of the job."""


def slice_times(arrivals: Floats, end_ms: float, phase_ms: float, heartbeat_ms: float = HEARTBEAT_MS) -> Floats:
    """Returns the times of a site's slices: each sample that finds new events, and heartbeats in between."""
    busy = np.unique(np.ceil((arrivals - phase_ms) / SAMPLE_MS)) * SAMPLE_MS + phase_ms
    bounds = np.concatenate([[phase_ms], busy, [end_ms]])
    return np.concatenate([np.arange(first, last, heartbeat_ms) for first, last in pairwise(bounds)])


def delivery_times(times: Floats, slices: Sequence[Floats], arrivals: Sequence[Floats]) -> Floats:
    """Returns when events with these slice times are delivered: once each site's first slice at or after them is in.

    `slices` has the slice times of each site that the subscriber reads, and `arrivals` when they reach it. A test
    checks this rule against the product's merge.
    """
    by_site = [arrived[np.searchsorted(own, times)] for own, arrived in zip(slices, arrivals, strict=True)]
    return np.asarray(np.max(by_site, axis=0), np.float64)


def run_merge(deployment: Population, rate: float, seconds: float) -> Means:
    """Simulates live delivery. A request is the publication itself, which one server handles and acknowledges."""
    routes = [[Stop(server_of(topic), 1)] for topic in range(TOPICS)]
    requests, rng = simulate(deployment, routes, rate, seconds), np.random.default_rng(1)
    server, audience = requests.topic * SERVERS // TOPICS, deployment.audience(requests.topic, rng)
    end_ms = float(requests.served.max()) + 3 * HEARTBEAT_MS
    slices = [
        slice_times(requests.served[server == site], end_ms, site * SAMPLE_MS / SERVERS) for site in range(SERVERS)
    ]
    times = np.zeros(len(server))
    for site, own in enumerate(slices):
        times[server == site] = own[np.searchsorted(own, requests.served[server == site])]
    # A link keeps its order, so a slice never arrives before the previous one.
    arrivals = [
        [np.maximum.accumulate(own + delays(np.full(len(own), site == home), rng)) for site, own in enumerate(slices)]
        for home in range(SERVERS)
    ]
    delivered = np.zeros(len(server))
    for client in np.unique(audience[audience >= 0]).tolist():
        read, arrived = np.unique(deployment.subscriptions[client] * SERVERS // TOPICS), arrivals[client % SERVERS]
        mine = audience == client
        delivered[mine] = delivery_times(times[mine], [slices[site] for site in read], [arrived[site] for site in read])
    return result_of(deployment, requests, audience, delivered, [0.0] * SERVERS)
