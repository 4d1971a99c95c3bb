"""The paper's deployment (§5.1), and an event-driven simulation of requests that pass through its servers."""

import heapq
import random
from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import NamedTuple

import numpy as np
import numpy.typing as npt

from totalorder.bench.workload import Floats, Ints, Workload

SERVERS, TOPICS, CLIENTS = 5, 1_000, 1_000
NEAR_MS, FAR_MS = (10.0, 2.0), (100.0, 10.0)
"""The mean and standard deviation of a link's delay."""
REQUEST_MS, MANAGER_MS = 0.5, 0.015
"""A server's time per request, and per topic manager that handles it. They are fitted to the paper's peak."""


def server_of(topic: int) -> int:
    """Returns the server of a topic. Both count from 0, and lower topics have precedence."""
    return topic * SERVERS // TOPICS


@dataclass(frozen=True, kw_only=True)
class Population:
    """1,000 clients, a fifth at each site, that subscribe to `size` topics each and publish by the same power law.

    The paper does not say how popularity differs between sites. Here a site's most popular topics are its own server's,
    in rank order, followed by all other topics in an order that is drawn at random for each site.
    """

    shape: float
    size: int

    @cached_property
    def workload(self) -> Workload:
        """The popularity by rank."""
        return Workload(topics=TOPICS, shape=self.shape)

    @cached_property
    def sites(self) -> Ints:
        """The site of each client."""
        return np.arange(CLIENTS) % SERVERS

    @cached_property
    def ranking(self) -> Ints:
        """A row of all topics for each site, the most popular first."""
        rng, topics = np.random.default_rng(1), np.arange(TOPICS)
        is_own = [topics * SERVERS // TOPICS == site for site in range(SERVERS)]
        return np.array([np.concatenate([topics[own], rng.permutation(topics[~own])]) for own in is_own])

    @cached_property
    def subscriptions(self) -> Ints:
        """A row of topics for each client."""
        return self.ranking[self.sites[:, np.newaxis], self.workload.subscriptions(CLIENTS, self.size)]

    def audience(self, topics: Ints, rng: np.random.Generator) -> Ints:
        """Returns one random subscriber of each topic, or -1 where a topic has none."""
        by_topic = np.argsort(self.subscriptions, axis=None)
        bounds = np.searchsorted(self.subscriptions.ravel()[by_topic], np.arange(TOPICS + 1))
        counts = np.diff(bounds)[topics]
        chosen = np.minimum(bounds[topics] + (rng.random(len(topics)) * counts).astype(np.int64), len(by_topic) - 1)
        return np.where(counts > 0, by_topic[chosen] // self.size, -1)


def delays(is_near: npt.NDArray[np.bool_], rng: np.random.Generator) -> Floats:
    """Draws the delay of a link for each flag."""
    return np.maximum(0.0, np.where(is_near, rng.normal(*NEAR_MS, len(is_near)), rng.normal(*FAR_MS, len(is_near))))


class Stop(NamedTuple):
    """A server on a request's route, and the number of its topic managers that handle the request."""

    server: int
    managers: int


class Requests(NamedTuple):
    """The requests that were answered after the warm-up: their clients, topics and times in milliseconds."""

    client: Ints
    topic: Ints
    sent: Floats
    served: Floats
    """When the last server had handled the request."""
    answered: Floats
    per_s: float


def simulate(deployment: Population, routes: Sequence[Sequence[Stop]], rate: float, seconds: float) -> Requests:
    """Sends requests along the route of their topic. Each server handles one at a time, in order of arrival.

    The clients offer `rate` requests a second in total. Each waits for its response before it sends its next request,
    so an overloaded system has a bounded latency and a throughput below `rate`. The run is measured for `seconds`,
    after a warm-up of the same length.
    """
    rng, end_ms, gap_ms = random.Random(1), 2000 * seconds, 1000 * CLIENTS / rate
    ranks = iter(deployment.workload.events(int(2 * rate * end_ms / 1000) + 2 * CLIENTS).tolist())
    due = [rng.expovariate(1 / gap_ms) for _ in range(CLIENTS)]
    free, done, ranking = [0.0] * SERVERS, [], deployment.ranking.tolist()
    pending: list[tuple[float, int, int, int, float]] = []

    def link(one: int, other: int) -> float:
        return max(0.0, rng.gauss(*(NEAR_MS if one == other else FAR_MS)))

    def send(client: int, at: float) -> None:
        site = client % SERVERS
        topic = ranking[site][next(ranks)]
        heapq.heappush(pending, (at + link(site, routes[topic][0].server), client, topic, 0, at))

    for client, at in enumerate(due):
        send(client, at)
    while pending[0][0] < end_ms:
        at, client, topic, step, sent = heapq.heappop(pending)
        server, managers = routes[topic][step]
        served = free[server] = max(at, free[server]) + REQUEST_MS + MANAGER_MS * managers
        if step + 1 < len(routes[topic]):
            heapq.heappush(
                pending, (served + link(server, routes[topic][step + 1].server), client, topic, step + 1, sent)
            )
            continue
        answered = served + link(server, client % SERVERS)
        if end_ms / 2 <= answered < end_ms:
            done.append((client, topic, sent, served, answered))
        due[client] += rng.expovariate(1 / gap_ms)
        send(client, max(answered, due[client]))
    columns = np.array(done).T
    return Requests(columns[0].astype(np.int64), columns[1].astype(np.int64), *columns[2:], per_s=len(done) / seconds)  # type: ignore[misc]


class Means(NamedTuple):
    """The means of one run. `local_ms` is the delivery latency of subscribers with topics only at their own site."""

    request_ms: float
    delivery_ms: float
    local_ms: float | None
    per_s: float
    forwarded: list[float]
    """For each server, the percentage of the timestamp bytes that it handles that it sends to other servers."""


def result_of(
    deployment: Population, requests: Requests, audience: Ints, delivered: Floats, forwarded: list[float]
) -> Means:
    """Summarizes a run in which `audience` received the events at the times `delivered`."""
    is_local = (deployment.subscriptions * SERVERS // TOPICS == deployment.sites[:, np.newaxis]).all(axis=1)
    latency, counts = delivered - requests.sent, audience >= 0
    local = latency[counts & is_local[audience]]
    return Means(
        request_ms=float((requests.answered - requests.sent).mean()),
        delivery_ms=float(latency[counts].mean()),
        local_ms=float(local.mean()) if len(local) else None,
        per_s=requests.per_s,
        forwarded=forwarded,
    )
