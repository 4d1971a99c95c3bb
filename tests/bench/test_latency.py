"""The figures of `totalorder bench latency`."""

import numpy as np
import pytest

from totalorder.bench.latency import command
from totalorder.errors import Error


def test_an_outage_figure_is_the_median_of_its_trials_ratios():
    figures = command.summary({"pause_s": [1, 9, 2], "ready_s": [20, 10, 10]})
    assert [row[1:] for row in command.table(figures).rows] == [("2.00 : 10.00", "0.20", "0.05 to 0.90")]


@pytest.mark.parametrize("live", [([2, 1], [1, 2]), ([2], [2]), ([1, 2, 2], [1, 2, 2])])
def test_wrong_deliveries_in_a_restart_fail_the_run(live):
    def rows(*received):
        return [np.column_stack((sent, sent)) for sent in received]

    command.require_complete(rows([0, 1, 2], [2, 1], [2, 1, 3]), 1, 3)
    with pytest.raises(Error, match="missed, repeated or reordered"):
        command.require_complete(rows([1, 2], *live), 1, 3)
