"""The executors that the job requests, with a fake Spark whose executors have four cores."""

from unittest.mock import MagicMock

import pytest

from totalorder.streaming.driver import executor_requests


def requested(triggers, monkeypatch, *, executors=2, **limits):
    """Return the totals that are requested for a trigger of each size, one a second, and for a calm minute."""
    monkeypatch.setattr(executor_requests, "count_cores", lambda _: 4 * executors)
    context = MagicMock(_conf={f"spark.dynamicAllocation.{name}": value for name, value in limits.items()})
    context._jsc.statusTracker().getExecutorInfos.return_value = ["driver", *range(executors)]
    requests = executor_requests.ExecutorRequests(context)
    for now_s, cuts in enumerate([*triggers, *[2] * 60]):
        requests.withdraw_if_calm(now_s)
        requests.note_trigger(cuts, now_s)
    return [call.args[0] for call in context._jsc.sc().requestTotalExecutors.call_args_list]


@pytest.mark.parametrize(
    ("triggers", "given", "totals"),
    [
        ([16] * 4, {}, [4, 4, 2]),
        ([8] * 9, {}, []),
        ([16, 16, *[2] * 10, 16, 16], {}, []),
        ([16] * 3, {"maxExecutors": "3"}, [3, 2]),
        ([16] * 3, {"minExecutors": "5"}, [5, 5]),
        ([64] * 3, {"executors": 10}, [16, 10]),
    ],
    ids=["backlog", "enough cores", "two bursts", "maximum", "minimum", "64 cores"],
)
def test_a_lasting_backlog_doubles_the_executors_within_their_limits(triggers, given, totals, monkeypatch):
    assert requested(triggers, monkeypatch, **given) == totals
