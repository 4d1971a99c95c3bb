"""The soak test's verdicts and measurements."""

import os
from contextlib import ExitStack
from types import SimpleNamespace

import pytest

from totalorder.bench.soak.growth import cores, series_of, trends
from totalorder.bench.soak.usage import own_allocations, size_of, usage_of
from totalorder.bench.soak.worker import StampCheck


@pytest.mark.parametrize(("g", "n"), [(2, 2), (3, 1), (3, 3)], ids=["g repeats", "n repeats", "n has a gap"])
def test_a_wrong_stamp_ends_the_reader(g, n):
    stamps = StampCheck()
    stamps.add(SimpleNamespace(topic="orders", g=1, n=1))
    stamps.add(SimpleNamespace(topic="payments", g=2, n=1))

    with pytest.raises(SystemExit, match=f"event {n} of orders at g {g} follows g 2"):
        stamps.add(SimpleNamespace(topic="orders", g=g, n=n))


def test_a_leak_grows_but_a_warm_up_a_spike_and_history_do_not():
    samples = [
        {
            "minute": minute,
            "of": {
                "leak": {"files": 40 + minute // 2},
                "warm-up": {"python_mb": 10 * min(minute, 18)},
                "spike": {"threads": 900 if minute == 55 else 50},
                "pool": {"threads": 50 if minute % 20 < (15 if minute < 40 else 5) else 200},
                "history in tables": {"disk_mb": minute},
            },
        }
        for minute in range(60)
    ]
    assert {each.subject: each.grows for each in trends(series_of(samples))} == {
        "leak": True,
        "warm-up": False,
        "spike": False,
        "pool": False,
    }


def test_cores_leave_out_the_warm_up():
    samples = [{"minute": minute, "of": {"job": {"cpu_s": 15 * minute + 40 * min(minute, 5)}}} for minute in range(60)]
    assert cores(series_of(samples)) == {"job": 0.25}


def test_allocations_distinguish_a_leak_from_retained_free_memory():
    samples = [
        {
            "minute": minute,
            "of": {
                "free memory": {"python_mb": 40 + minute, "allocated_mb": 20, "objects": 300_000},
                "native leak": {"python_mb": 40 + minute, "allocated_mb": 20 + minute / 4, "objects": 300_000},
                "object leak": {"python_mb": 40 + minute, "allocated_mb": 20, "objects": 300_000 + 4_000 * minute},
            },
        }
        for minute in range(60)
    ]
    growing = {(each.subject, each.quantity) for each in trends(series_of(samples)) if each.grows}
    assert growing == {("native leak", "allocated_mb"), ("object leak", "objects")}


def test_allocations_rise_while_memory_is_held_and_fall_when_it_is_freed():
    before = own_allocations()
    held = [bytearray(1_000) for _ in range(200_000)]
    during = own_allocations()
    del held
    after = own_allocations()
    for quantity, amount in (("allocated_mb", 100), ("objects", 100_000)):
        assert during[quantity] - amount > max(before[quantity], after[quantity])


def test_open_files_and_disk_are_counted(tmp_path):
    before = usage_of(os.getpid())["files"]
    with ExitStack() as stack:
        for number in range(200):
            stack.enter_context((tmp_path / f"{number}.log").open("wb", buffering=0)).write(bytes(1_000))
        assert usage_of(os.getpid())["files"] > before + 100
    assert size_of(tmp_path, r"^\d\.log") == {"disk_mb": 0.01, "disk_files": 10}
