"""The paper's protocol: a timestamp passes through the managers of the higher topics in its sequencing group (§3.4)."""

from functools import cache

import numpy as np

from totalorder.bench.sites.deployment import SERVERS, TOPICS, Means, Population, Stop, delays, result_of, simulate
from totalorder.bench.workload import co_subscriptions, sequencing_groups


@cache
def routes_of(deployment: Population) -> tuple[list[list[Stop]], list[int]]:
    """Returns the route and the timestamp size of each topic."""
    groups = sequencing_groups(co_subscriptions(deployment.subscriptions, TOPICS), 2)
    managers = (groups & np.tri(TOPICS, dtype=bool)).reshape(TOPICS, SERVERS, -1).sum(axis=2).tolist()
    routes = [[Stop(server, row[server]) for server in reversed(range(SERVERS)) if row[server]] for row in managers]
    return routes, groups.sum(axis=1).tolist()


def run_chain(deployment: Population, rate: float, seconds: float) -> Means:
    """Simulates the chain. The publisher then sends the event to its topic's server, which sends it to a subscriber.

    Those two steps cost only their links, and no event waits for an earlier one, so delivery is a lower bound.
    """
    routes, sizes = routes_of(deployment)
    requests, rng = simulate(deployment, routes, rate, seconds), np.random.default_rng(1)
    server, audience = requests.topic * SERVERS // TOPICS, deployment.audience(requests.topic, rng)
    published = requests.answered + delays(deployment.sites[requests.client] == server, rng)
    delivered = published + delays(deployment.sites[audience] == server, rng)
    handled, sent = np.zeros(SERVERS), np.zeros(SERVERS)
    for topic, count in enumerate(np.bincount(requests.topic).tolist()):
        servers = [stop.server for stop in routes[topic]]
        handled[servers] += count * sizes[topic]
        sent[servers[:-1]] += count * sizes[topic]
    return result_of(deployment, requests, audience, delivered, (100 * sent / handled).tolist())
