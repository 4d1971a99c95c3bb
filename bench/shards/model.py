"""Predicts the throughput on many cores from the costs measured on a few."""

from collections.abc import Mapping
from dataclasses import dataclass

import numpy as np

_NEARLY = 0.99


@dataclass(frozen=True, kw_only=True)
class Costs:
    """CPU seconds per event as a linear function of some quantity: `each` is fixed and `share` is per unit."""

    each: float
    share: float


def fitted(measured: Mapping[float, float]) -> Costs:
    """Fits the seconds to the quantity by least squares. Noise can make a cost negative, so both are limited to 0."""
    quantity, seconds = np.array(list(measured)), np.array(list(measured.values()))
    share, each = np.polyfit(quantity, seconds, 1)
    if share < 0:
        return Costs(each=float(seconds.mean()), share=0.0)
    if each < 0:
        return Costs(each=0.0, share=float((seconds * quantity).sum() / (quantity**2).sum()))
    return Costs(each=float(each), share=float(share))


def carried(cores: int, reading: Costs, stamping: Costs) -> tuple[int, float]:
    """Returns the fewest shards that reach 99% of the best throughput on `cores` cores, and their events per second.

    Each of the K shards has its own core. It pays `stamping.each` for every event and `stamping.share` for the 1/K of
    events that it owns. The other cores read and send every event to all K shards.
    """

    def limit(shards: int) -> float:
        stamped = 1 / (stamping.each + stamping.share / shards)
        return min(stamped, (cores - shards) / (reading.each + reading.share * shards))

    highest = max(map(limit, range(1, cores)))
    best = next(shards for shards in range(1, cores) if limit(shards) >= _NEARLY * highest)
    return best, limit(best)
