"""Computes what an id's patterns add to its granted topics, from the applications' calls and the reference order."""

import re

from totalorder.sequencer.wire.position import decode_saved


class Ungranted:
    """The items that an id must or may receive although the grant at their position lacks their topic."""

    def __init__(self, sim, truth, slot, is_vague):
        self.patterns = {one for each in slot.processes for one in (*each.patterns.values(), *each.choosing) if one}
        self.optional, self._items = set(), []
        if not self.patterns or sim.domain.min_subscriptions != 1:
            return
        links = [link for link in truth.chain(slot.id) if link.detail != "expired"]
        resumed = list(_resumed_with_patterns(sim, slot, links))
        for item in [*truth.items, *truth.losses]:
            name = item.partition.topic if item.lost_to else item.topic
            link = next((link for link in reversed(links) if link.g < item.g), None)
            if link is None or not any(re.fullmatch(one, name) for one in self.patterns):
                continue
            if (name in link.topics or not link.topics) and not (sim.compacts_grants and is_vague(link)):
                continue
            is_known, pattern = _pattern_of(sim.by_nonce.get(link.nonce), link)
            if is_known and not is_vague(link) and pattern is not None:
                if re.fullmatch(pattern, name):
                    self._add(item, is_certain=True)
            elif not is_known or is_vague(link) or _may_be_gained(truth, name, link, resumed):
                self._add(item, is_certain=False)

    def _add(self, item, *, is_certain):
        self._items.append((item, is_certain))
        if not is_certain:
            self.optional.add(item.place)

    def added_to(self, granted):
        """Return all expected items in order, each with whether it is required."""
        by_g = {item.g: (item, is_certain) for item, is_certain in [*self._items, *granted]}
        return [by_g[g] for g in sorted(by_g)]


def _pattern_of(process, link):
    """Return whether the application's choice for a grant is certain, and its pattern."""
    returned = [] if process is None else [one for one in process.patterns if one <= link.generation]
    if not returned or (process.choosing and link.generation > max(process.patterns)):
        return False, None
    return True, process.patterns[max(returned)]


def _resumed_with_patterns(sim, slot, links):
    """For each process that started with a pattern, yield the pattern, the g of its position and that of its grant."""
    saves = [decode_saved(record.value) for record in sim.kafka.ever(sim.positions_of(slot.id)) if record.value]
    for process in slot.processes:
        pattern = next(iter([*process.patterns.values(), *process.choosing]), None)
        saved = next((one for one in saves if one.nonce == process.nonce), None)
        if pattern and saved:
            yield pattern, saved.position.g, min(link.g for link in links if link.nonce == process.nonce)


def _may_be_gained(truth, name, link, resumed):
    """Whether a later process's pattern may take all of a topic, although the list of `link` lacks it.

    The topic's first event must follow that list's grant, or the position from which the process resumed.
    """
    positions = [g for pattern, g, granted_g in resumed if granted_g > link.g and re.fullmatch(pattern, name)]
    after = min([link.g, *positions])
    return all(item.g > after for item in truth.items if item.topic == name)
