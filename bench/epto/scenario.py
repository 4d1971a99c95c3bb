"""The parameters of one simulation, and the paper's formulas for them."""

import math
from dataclasses import dataclass
from enum import StrEnum

import numpy as np
from numpy.typing import NDArray

ROUND_TICKS = 125
DRIFT = 0.01
_C = 1.25
"""The paper's constant c. This value gives the only TTL that the paper states: 15 for 100 processes."""


class Algorithm(StrEnum):
    """The dissemination rule and the clock."""

    GLOBAL = "EpTO, global clock"
    LOGICAL = "EpTO, logical clock"
    EDGE = "edge group"


class Network(StrEnum):
    """The distribution of message latencies."""

    WAN = "wan"
    LAN = "lan"

    def latencies(self, random: np.random.Generator, count: int) -> NDArray[np.float64]:
        """Draws latencies in ticks."""
        if self is Network.LAN:  # 0.2 ms plus 2 ms on average, where a round is 20 ms
            return (0.01 + random.exponential(0.1, count)) * ROUND_TICKS
        # A gamma distribution with the mean (157) and deviation (119) of the paper's sample, and its limit of 6 rounds.
        return np.minimum(random.gamma(1.74, 90, count), 6 * ROUND_TICKS)


@dataclass(frozen=True, kw_only=True)
class Scenario:
    """One experiment.

    Attributes:
        processes: The size of the system. Churn does not change it.
        algorithm: The dissemination rule and the clock.
        ttl: The paper's TTL, or the edge group's hold, in rounds.
        broadcast: The probability that a process broadcasts an event in a round.
        rounds: The number of rounds in which events are broadcast.
        churn: The fraction of the processes that is replaced in each round.
        cyclon: Whether peers come from Cyclon. Otherwise every process knows exactly who is alive.
        loss: The probability that a ball is lost.
        network: The distribution of latencies.
        count_copies: Whether to go on after the last delivery, in order to count the copies that still circulate.
    """

    processes: int
    algorithm: Algorithm
    ttl: int
    broadcast: float = 0.05
    rounds: int = 10
    churn: float = 0.0
    cyclon: bool = False
    loss: float = 0.0
    network: Network = Network.WAN
    count_copies: bool = False


def paper_ttl(processes: int, algorithm: Algorithm) -> int:
    """Returns the TTL of the paper's lemmas 3 and 4, which is twice as large with a logical clock."""
    return math.ceil((_C + 1) * math.log2(processes)) * (2 if algorithm is Algorithm.LOGICAL else 1)


def hole_bound(processes: int, c: int) -> float:
    """Returns the probability that one process gets none of c·n·log2(n) balls thrown at random (figure 3a)."""
    return math.exp(c * processes * math.log2(processes) * math.log1p(-1 / processes))


def any_hole_bound(processes: int, c: int) -> float:
    """Returns the union bound on the probability that any process gets none of those balls (figure 3b)."""
    return min(1.0, processes * hole_bound(processes, c))
