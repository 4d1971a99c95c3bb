"""The paper's workload (§5.2, §5.3), in which topic popularity follows a power law for subscriptions and events.

With shape s, the topic of rank r is chosen with probability proportional to r^-(1+s). With m = 2 and 10,000 subscribers
that each have 10 of 1,000 topics, this gives the paper's mean timestamp sizes of 46 (0.349) and 17 (0.901) entries.
"""

from dataclasses import dataclass

import numpy as np
import numpy.typing as npt

Ints = npt.NDArray[np.int64]
Floats = npt.NDArray[np.float64]
Groups = npt.NDArray[np.bool_]
"""A topic-by-topic matrix. Row T marks the topics in T's sequencing group, SG_T."""
SHAPES = (0.349, 0.901)
_ROWS = 1_000
"""Subscriptions are drawn in blocks of this size, so that millions fit in memory."""


@dataclass(frozen=True, kw_only=True)
class Workload:
    """Generates seeded subscriptions and events over `topics` topics."""

    topics: int
    shape: float
    seed: int = 1

    @property
    def popularity(self) -> Floats:
        """Probability of each topic, the most popular one first."""
        weights = np.arange(1, self.topics + 1, dtype=np.float64) ** -(1 + self.shape)
        return np.asarray(weights / weights.sum())

    def subscriptions(self, subscribers: int, size: int) -> Ints:
        """Returns a row of `size` distinct topics for each subscriber."""
        random = np.random.default_rng([self.seed, 1])
        scores = np.log(self.popularity)
        found = np.empty((subscribers, size), dtype=np.int64)
        for first in range(0, subscribers, _ROWS):
            rows = found[first : first + _ROWS]
            # The largest of Gumbel-perturbed weights are a sample without replacement (Efraimidis & Spirakis).
            noisy = scores + random.gumbel(size=(len(rows), self.topics))
            rows[:] = np.argpartition(noisy, self.topics - size, axis=1)[:, self.topics - size :]
        return found

    def events(self, count: int) -> Ints:
        """Returns the topics of `count` events."""
        random = np.random.default_rng([self.seed, 2])
        return random.choice(self.topics, size=count, p=self.popularity)


def topic_name(topic: int) -> str:
    """Returns the name of a pub/sub topic, which is the key of its events."""
    return f"t{topic:04}"


def co_subscriptions(subscriptions: Ints, topics: int) -> Ints:
    """Returns, for each pair of topics, the number of subscriptions that include both."""
    # float32 is exact up to 2^24, and its matrix product is many times faster than that of integers.
    held = np.zeros((len(subscriptions), topics), dtype=np.float32)
    np.put_along_axis(held, subscriptions, 1, axis=1)
    return (held.T @ held).astype(np.int64)


def sequencing_groups(together: Ints, m: int) -> Groups:
    """Returns each SG_T (the paper's definition 1): T and all topics that share at least m subscriptions with T."""
    groups: Groups = together >= m
    np.fill_diagonal(groups, val=True)
    return groups
