"""Across restores, every record in Kafka is delivered, and only a consumer that ran after the backup is refused."""

from collections import Counter

import pytest
from sim.restores import RestoreRun

from totalorder.subscriber.fetch.history import HistoryCheck

pytestmark = pytest.mark.slow


def refusals_in(seeds, tmp_path):
    refusals = Counter()
    for seed in seeds:
        (folder := tmp_path / f"seed-{seed}").mkdir()
        try:
            refusals += RestoreRun(seed, folder).run()
        except Exception as error:
            error.add_note(f"seed {seed}")
            raise
    return refusals


@pytest.mark.long
@pytest.mark.timeout(1_200)
@pytest.mark.parametrize("seeds", [range(5), range(5, 30)], ids=["few", "many"])
def test_every_record_is_delivered_or_the_position_is_refused(seeds, tmp_path):
    assert refusals_in(seeds, tmp_path).keys() == {"start", "running"}


def test_the_simulation_fails_without_the_check(tmp_path, monkeypatch):
    monkeypatch.setattr(HistoryCheck, "is_lost", lambda *_: False)
    with pytest.raises(AssertionError, match=r"has skipped|another cause"):
        refusals_in(range(5), tmp_path)
