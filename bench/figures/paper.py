"""Computes the traffic between servers in the paper's deployment (§5.1, figures 11 and 12).

Each of five servers hosts the managers of 200 topics, with the highest-ranked topics on the first server. A timestamp
starts at its topic's manager, and each manager forwards it to the next higher one in the sequencing group (§3.4).
"""

from dataclasses import dataclass, replace

import numpy as np

from totalorder.bench.workload import Floats, Groups, Workload, co_subscriptions, sequencing_groups

SERVERS = 5


@dataclass(frozen=True, kw_only=True)
class Forwarded:
    """For each server, the timestamp bytes that it forwards to other servers as a fraction of those that it handles.

    A timestamp can pass through several managers on one server. The paper does not state whether it then counts
    `once` or `per_manager`, so both are computed.
    """

    once: Floats
    per_manager: Floats


def forwarded_by_site(workload: Workload, subscribers: int, size: int, draws: int) -> Forwarded:
    """Returns the forwarded fractions, averaged over `draws` random sets of subscriptions.

    Each server's site has the same number of clients, which subscribe and publish by the same power law. The paper does
    not state how popularity differs between sites. Here a site's most popular topics are its own server's, in rank
    order, followed by the next server's, and so on in a ring.
    """
    first = np.arange(SERVERS) * (workload.topics // SERVERS)
    popularity = np.mean([np.roll(workload.popularity, at) for at in first], axis=0)
    found = []
    for draw in range(draws):
        drawn = replace(workload, seed=draw).subscriptions(subscribers, size)
        site = np.arange(subscribers) % SERVERS
        subscriptions = (drawn + first[site, np.newaxis]) % workload.topics
        found.append(forwarded(sequencing_groups(co_subscriptions(subscriptions, workload.topics), 2), popularity))
    return Forwarded(
        once=np.mean([each.once for each in found], axis=0),
        per_manager=np.mean([each.per_manager for each in found], axis=0),
    )


def forwarded(groups: Groups, popularity: Floats) -> Forwarded:
    """Returns the forwarded fractions when events follow `popularity`. Topics must be in rank order."""
    topics = len(groups)
    above = groups & np.tri(topics, dtype=bool)
    managers = above.reshape(topics, SERVERS, topics // SERVERS).sum(axis=2)
    through = managers > 0
    # The path goes up, so a timestamp leaves a server if any of those above it is on its path.
    leaving = through & (np.cumsum(through, axis=1) > 1)
    entries = popularity * groups.sum(axis=1)
    sent = entries @ leaving
    return Forwarded(once=_ratio(sent, entries @ through), per_manager=_ratio(sent, entries @ managers))


def _ratio(part: Floats, whole: Floats) -> Floats:
    return np.divide(part, whole, out=np.zeros_like(part), where=whole > 0)
