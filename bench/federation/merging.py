"""Measures the merge alone, which limits a subscriber that reads all of many sites."""

import time

from totalorder.sites.core.items import Item
from totalorder.sites.core.merge import Merge
from totalorder.sites.core.position import AFTER_ALL, Cursor, FederationPosition
from totalorder.sites.core.schedule import Phase

_SLICE = 10
"""The number of events in each slice."""


def merge_rate(sites: int, events: int) -> float:
    """Returns the events per second of CPU time at which the merge delivers from equally busy sites."""
    ranks = {f"s{rank}": rank for rank in range(sites)}
    start = FederationPosition("bench", 0, AFTER_ALL, 0, 0, tuple(Cursor(site, "0" * 6, 0, 0) for site in ranks))
    merge = Merge(ranks, start, (Phase(0, dict.fromkeys(ranks, frozenset("t"))),))
    each = max(_SLICE, events // sites)
    items = [Item(1 + g // _SLICE, g + 1, "t", None) for g in range(each)]
    began, delivered = time.process_time(), 0
    for own in merge.lanes.values():
        own.add(items, items[-1].slice_ms, each, 0.0)
    while (lane := merge.peek(0.0)) is not None:
        merge.take(lane)
        delivered += 1
    assert delivered == each * sites, "the merge stopped early"
    return delivered / (time.process_time() - began)
