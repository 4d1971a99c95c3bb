"""A short fault-injection run on real processes. `make torture` runs long ones."""

import pytest
from torture import Storm


@pytest.mark.long
@pytest.mark.broker
@pytest.mark.spark
@pytest.mark.timeout(1200)
def test_short_fault_injection_run_violates_no_guarantee() -> None:
    with Storm(1, print, lineage=False, disks=False, nodes=1) as storm:
        for name in (
            "kill a subscriber",
            "stop the driver for a while",
            "kill Java",
            "kill the broker",
            "add a partition",
        ):
            storm.rage(1, [name])
        report = storm.judge()
    assert not report.violations, report
    assert report.events > 100
    assert report.causes > 100
    assert report.pairs > 10_000
