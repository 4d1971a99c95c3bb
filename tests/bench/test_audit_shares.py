"""The largest task's share of the rows, from an event log."""

from totalorder.bench.lineage.audit_shares import shares_of

READ, SHUFFLED = "internal.metrics.input.recordsRead", "internal.metrics.shuffle.read.recordsRead"
RETURNED = "number of output rows"


def stage(number, audit, *tasks, rdd=None):
    yield {
        "Event": "SparkListenerStageSubmitted",
        "Stage Info": {"Stage ID": number, "RDD Info": [{"RDD ID": rdd or number}]},
        "Properties": {"spark.jobGroup.id": audit},
    }
    for task in tasks:
        metrics = [{"Name": name, "Update": str(value)} for name, value in task.items()]
        yield {"Event": "SparkListenerTaskEnd", "Stage ID": number, "Task Info": {"Accumulables": metrics}}


def test_an_audit_has_the_share_of_its_least_even_stage():
    log = [
        *stage(0, "even", *[{SHUFFLED: 50, "internal.metrics.resultSize": 9_000}] * 4),
        *stage(1, "even", {SHUFFLED: 4}),
        *stage(2, "cached", {READ: 1, RETURNED: 90}, {READ: 1, RETURNED: 10}),
        *stage(3, "cached", {SHUFFLED: 50}, {SHUFFLED: 50}),
        *stage(4, "small", {READ: 3}),
        *stage(5, "limited", {SHUFFLED: 50}),
        *stage(6, "limited", *[{SHUFFLED: 50}] * 4, rdd=5),
    ]
    assert shares_of(log, events=100) == {"even": 0.25, "cached": 0.9, "small": 0.03, "limited": 0.2}
