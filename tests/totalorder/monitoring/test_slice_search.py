"""A monitor searches the slice log for each report, so a search must not outlive its report."""

import gc
import weakref
from types import SimpleNamespace

from totalorder.kafka.topic_ids import NamedPartition
from totalorder.monitoring.slice_search import SliceSearch


def test_a_search_is_freed_without_the_garbage_collector():
    probe = SimpleNamespace(records=lambda _: iter(()))
    gc.disable()
    try:
        search = weakref.ref(SliceSearch(probe, (NamedPartition("shop.slices", 0), 0, 10)))
        assert search() is None
    finally:
        gc.enable()
