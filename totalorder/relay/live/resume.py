"""Checks a live position against the relay's own events, so that a client's failover needs no search in Kafka."""

import asyncio
from collections.abc import Callable
from contextlib import aclosing

from totalorder.relay.core.lanes import Lane, Lead, confirm
from totalorder.relay.core.views import Page, View
from totalorder.relay.server.feed import Feed
from totalorder.relay.server.trees import TreeTable


async def check_in_memory(
    trees: TreeTable, lane_of: Callable[[View], Lane], view: View, cursor: int, lead: Lead
) -> tuple[int, Lead | None, bool]:
    """Follow the rings until they have confirmed a lead or, for a live view, until its lane has the rest.

    Returns:
        The cursor, the rest of the lead, and whether the check is complete. It is not if the rings start too late.

    Raises:
        Refusal: The order has other events.
        LossInLead: See there.
    """
    while (failure := trees.failure(view.trees)) is None:
        if view.needs_replay(trees.rings, cursor):
            return cursor, lead, False
        if (page := view.page(trees.rings, cursor)) is not None:
            cursor, rest = _after(page, lead)
            if rest is None:
                return cursor, None, True
            lead = rest
        elif view.live and (lane := lane_of(view)).has(cursor, lead):
            return cursor, lead, True
        elif view.live and lane.is_behind:
            await asyncio.sleep(0)
        else:
            await trees.changed()
    raise failure


async def check_in_feed(feed: Feed, view: View, cursor: int, lead: Lead, timeout_s: float) -> int:
    """Return the position of a lead's last event, from a replay. Raises like `check_in_memory` and `Feed.read`."""
    async with asyncio.timeout(timeout_s), aclosing(feed.read(view.trees, cursor)) as chunks:
        async for chunk in chunks:
            cursor, rest = _after(Page(chunk.through, view.select(chunk.entries)), lead)
            if rest is None:
                return cursor
            lead = rest
    raise AssertionError("a feed has no end")


def _after(page: Page, lead: Lead) -> tuple[int, Lead | None]:
    rest = confirm(lead, page.entries)
    return page.entries[lead.events - 1].g if rest is None else page.through, rest
