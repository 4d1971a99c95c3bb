"""Whole meshes under random faults, and proof that the checker finds faults in the product."""

import inspect
import textwrap
from collections import Counter

import pytest
from relay_mesh import relays
from relay_mesh.checker import Violation
from relay_mesh.simulation import FAULTS, run_with_faults

from totalorder.relay.core.lanes import Lane
from totalorder.relay.core.rings import Ring, RingStore
from totalorder.relay.core.tails import Tail
from totalorder.relay.core.views import View
from totalorder.relay.overlay.pastry import Pastry
from totalorder.relay.overlay.trees import Trees


@pytest.mark.slow
def test_clients_get_the_order_and_the_mesh_repairs_itself():
    count = sum((run_with_faults(seed) for seed in range(36)), Counter())
    reached = [
        *FAULTS,
        *("second roots", "deep paths", "replays", "resumes", "GAP", "KNOWN", "RESTARTED"),
        *("parent left: slow", "parent left: no heartbeat", "reading Kafka: no heartbeat"),
        *("relay lost: link closed", "relay lost: no response", "replaced relays that stopped"),
    ]
    assert [name for name in reached if not count[name]] == []
    assert count["deliveries"] > 10_000


@pytest.mark.slow
def test_live_clients_get_the_same_order_and_live_delivery_repairs_itself():
    count = sum((run_with_faults(seed, live=True) for seed in range(16)), Counter())
    reached = [
        *("live positions resumed at a live relay", "live positions resumed at a plain relay"),
        *("live GAP", "live KNOWN", "replays", "live clients that were ahead at the end"),
    ]
    assert [name for name in reached if not count[name]] == []
    assert count["live deliveries"] > count["deliveries"] / 10


def test_a_seed_repeats_its_run():
    assert run_with_faults(7) == run_with_faults(7)


PLANTED = {
    "overlaps are kept": (Ring, "extend", "entry.g > self.high", "True", "wrong sequence"),
    "gaps are ignored": (RingStore, "add", "span.after > ring.high", "False", "wrong sequence"),
    "a view runs ahead of a slow tree": (View, "page", "through = min(", "through = max(", "wrong sequence"),
    "a filter removes losses": (View, "select", "isinstance(e, LossEntry) or", "hasattr(e, 'key') and", "sequence"),
    "a child gets a span without its first entry": (
        *(Trees, "_push", "Data(span,", "Data(Span(span.tree, span.after, span.through, span.entries[1:]),"),
        "wrong sequence",
    ),
    "a full link gets more": (Trees, "_push", "not self._host.has_room(peer.address)", "0", "window"),
    "a former root keeps reading": (Trees, "on_beat", "self._stop_reading(tree)", "pass", "wrong readers"),
    "a former parent is kept": (Trees, "on_beat", "self._drop_previous(tree)", "pass", "wrong children"),
    "children never expire": (Trees, "tick", "del tree.children[peer]", "pass", "wrong children"),
    "a parent is avoided for ever": (Trees, "tick", "now >= tree.avoided_until", "False", "wrong readers"),
    "dead peers stay": (Pastry, "tick", "contact.heard_at < dead_before", "False", "wrong leaf set"),
    "a split overlay stays split": (Pastry, "_maintain", "dict.fromkeys(addresses)", "addresses * (now < 1)", "leaf"),
    "a replaced relay goes on": (Pastry, "on_replaced", "self.replaced_by = new", "pass", "one id"),
}  # fmt: skip
PLANTED_LIVE = {
    "a lane runs ahead of a slow tail": (Lane, "advance", "through = min(", "through = max(", "refused|wrong sequence"),
    "a lane repeats stamped events": (Lane, "advance", "*(key for _, key in usable)", "(0,)", "refused|wrong sequence"),
    "a tail has a gap": (RingStore, "add_live", " or span.after > tail.through", "", "refused|wrong sequence"),
    "a lead is delivered again": (relays, "live_page", "stamped[lead.events :]", "stamped", "wrong sequence"),
    "a lost tail is not requested": (Trees, "on_live_data", "self._request_again(tree, uplink, now)", "pass", "waits"),
}  # fmt: skip


@pytest.mark.long
@pytest.mark.parametrize("fault", PLANTED | PLANTED_LIVE)
def test_the_checker_finds_a_planted_fault(fault, monkeypatch):
    owner, name, old, new, expected = (PLANTED | PLANTED_LIVE)[fault]
    method = getattr(owner, name)
    source = textwrap.dedent(inspect.getsource(method))
    assert source.count(old) == 1
    # Without the product's own assertions, only the checker can notice.
    scope = {}
    exec(compile(source.replace(old, new), fault, "exec", optimize=1), method.__globals__, scope)
    monkeypatch.setattr(owner, name, scope[name])
    for unchecked, name in ((Ring, "extend"), (Tail, "extend"), (Tail, "between")):
        if (unchecked, name) != (owner, method.__name__):
            source = textwrap.dedent(inspect.getsource(original := getattr(unchecked, name)))
            exec(compile(source, fault, "exec", optimize=1), original.__globals__, scope)
            monkeypatch.setattr(unchecked, name, scope[name])
    with pytest.raises(Violation, match=expected):
        [run_with_faults(seed, live=fault in PLANTED_LIVE) for seed in range(40)]
