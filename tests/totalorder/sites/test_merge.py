"""Cases of the merge that the simulated sites reach only by chance."""

from totalorder.sites.core.items import Item
from totalorder.sites.core.merge import Merge
from totalorder.sites.core.position import AFTER_ALL, Cursor, FederationPosition, Within
from totalorder.sites.core.schedule import Phase


def test_the_position_of_a_complete_slices_last_live_event_names_that_event():
    ranks = {"eu": 0}
    start = FederationPosition("shop", 0, AFTER_ALL, 0, 0, tuple(Cursor(site, "0" * 6, 0, 0) for site in ranks))
    merge = Merge(ranks, start, (Phase(0, {"eu": frozenset("t")}),))
    within = Within(100, 0, 0, 0, 7, 0)
    merge.lanes["eu"].add([Item(100, None, "t", None, within=within)], 200, 0, 0.0)
    assert merge.take(merge.peek(0.0)).position.cursors[0].within == within
