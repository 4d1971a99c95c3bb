"""The arithmetic of `totalorder bench scale`. test_smoke.py runs the command."""

import json
from pathlib import Path

import pytest

from totalorder.bench.harness.outcome import Request, Size
from totalorder.bench.scale import account, against, command, meter, publish, report
from totalorder.bench.scale.account import Task, Trigger
from totalorder.bench.scale.backlog import PLANS
from totalorder.errors import Error, SettingsError


def task(stage, label, start_s, jvm_s, python_s):
    sizes = {"shuffled_bytes": 100, "result_bytes": 10}
    return Task(stage=stage, label=label, start_s=start_s, end_s=start_s + 2.5, jvm_s=jvm_s, python_s=python_s, **sizes)


def measured(k=2):
    """Returns a run of two triggers, in which two tasks read and one folds. An earlier task does not belong to it."""
    triggers = [Trigger(start_s=10, end_s=20, events=100), Trigger(start_s=20, end_s=30, events=100)]
    tasks = [task(0, "read", 5, 9, 9)]
    for stage, start_s in ((1, 11), (3, 21)):
        tasks += [task(stage, "read", start_s, 1, 2), task(stage, "read", start_s, 0, 4)]
        tasks.append(task(stage + 1, "fold", start_s + 5, 0.5, 0.5))
    per_trigger = {
        account.TASK_THREADS: 2,
        account.WORKERS: 6.5,
        "Source's Python": 1,
        account.COMPILER: 7,
        account.COLLECTOR: 3,
    }
    samples = [(0, {}), (40, {part: 4 * seconds for part, seconds in per_trigger.items()})]
    return {"k": k} | account.account(triggers, tasks, samples)


def test_span_is_the_slowest_task_of_each_stage_and_all_that_no_task_accounts_for():
    run = measured()

    assert run["outside"] == {account.TASK_THREADS: 0.5, "Source's Python": 1}
    assert (run["work_s"], run["span_s"], run["serial_s"]) == (9.5, 4 + 1 + 1.5, 1 + 1.5)
    assert (run["compiler_s"], run["collector_s"], run["reconciled"]) == (7, 3, 8 / 8.5)
    assert (run["tasks"], run["shuffled_bytes_per_event"], run["result_bytes_per_event"]) == (2, 3, 0.3)


def test_polling_counts_for_as_long_as_the_slowest_tasks_take():
    tasks = [task(1, "read", start_s, 0, 2.5) for start_s in (0, 2.5, 5, 7.5)]
    samples = [(0, {}), (10, {account.WORKERS: 10, "Source's Python": 2})]
    run = account.account([Trigger(start_s=0, end_s=10, events=1)], tasks, samples)

    assert (run["work_s"], run["span_s"], run["serial_s"]) == (10.5, 3, 0.5)
    assert account.with_all_polling(run)["span_s"] == 4.5


def test_the_first_trigger_and_small_ones_are_not_measured():
    triggers = [Trigger(start_s=at, end_s=at + 1, events=size) for at, size in enumerate((100, 9, 99, 100, 5, 100))]

    assert account.warm_triggers(triggers) == triggers[2:4]
    assert account.warm_triggers([*triggers[:4], Trigger(start_s=4, end_s=5, events=80)]) == triggers[2:4]
    with pytest.raises(Error, match="No full trigger"):
        account.warm_triggers(triggers[:2])


def test_the_serial_line_leaves_out_one_task_and_needs_two_sizes():
    runs = [{"k": k, "events": 100 * k, "serial_s": serial_s} for k, serial_s in ((1, 50), (4, 6), (16, 18))]

    assert account.serial_line(runs) == pytest.approx((0.01, 2))
    assert account.serial_line(runs[:2]) is None


def test_the_event_log_is_joined_with_the_workers_times():
    rdds = [{"RDD ID": 2, "Name": "x", "Scope": '{"name": "Exchange"}'}, {"RDD ID": 1, "Name": "PythonRDD"}]
    metrics = {
        "Executor CPU Time": 2e9,
        "Executor Deserialize CPU Time": 1e9,
        "Result Size": 10,
        "Shuffle Write Metrics": {"Shuffle Bytes Written": 100},
    }
    info = {"Task ID": 7, "Launch Time": 1_500, "Finish Time": 4_000}
    progress = {"batchId": 3, "timestamp": "1970-01-01T00:00:01.000Z"}
    log = [
        {"Event": "SparkListenerStageSubmitted", "Stage Info": {"Stage ID": 4, "RDD Info": rdds}},
        {"Event": "SparkListenerTaskEnd", "Stage ID": 4, "Task Info": info, "Task Metrics": metrics},
        {
            "Event": "$QueryProgressEvent",
            "progress": progress | {"durationMs": {"addBatch": 1, "triggerExecution": 2e3}},
        },
        {"Event": "$QueryProgressEvent", "progress": progress | {"durationMs": {"triggerExecution": 1}}},
    ]
    recording = meter.Recording()

    meter.read_events(iter(log), {7: 0.25}, recording)

    assert recording.tasks == [task(4, "PythonRDD", 1.5, 3, 0.25)]
    assert recording.triggers == {3: (1, 3)}


def test_each_target_applies_at_its_own_k_and_in_its_own_direction(tmp_path):
    data = {"paper": [measured(k) for k in (1, 4, 16, 64)], "latency": {"version": "0.1", "ratio": 0.9}}
    data["single"] = data["paper"]

    rows = {label.removeprefix(report.JOBS["paper"]): rest for label, *rest in report.tables(data)[-1].rows}

    assert rows[": work ÷ span, k = 4"] == ["1.46", "", ""]
    assert rows[": work ÷ span, k = 16"] == ["1.46", "≥ 8, missed", ""]
    assert rows[": CPU per event : that at k = 1, k = 64"] == ["1", "", "≤ 1.1"]
    assert rows["Latency by stamps at 200 events/s : 0.1"] == ["0.9", "≤ 1.1", "≤ 0.8, missed"]
    assert [path.exists() for path in report.plot(tmp_path / "scale.png", data)] == [True]


def test_lineages_serial_line_joins_two_sizes_at_one_k_and_is_also_given_across_k():
    def run(k, millions, serial_s):
        return measured(k) | {"events": millions * 1e6, "serial_s": serial_s}

    data = {"lineage": [run(4, 2, 2.0), run(16, 8, 2.9)], "lineage_quarter": run(16, 2, 2.6)}

    rows = {label: rest for label, *rest in report.targets_table(data).rows}

    assert rows["Lineage: serial µs per event"] == ["0.05", "≤ 0.1", "≤ 0.03, missed"]
    assert rows["Lineage: serial ms per trigger"] == ["2,500", "", ""]
    assert rows["Lineage: serial µs per event, with further tasks"] == ["0.15", "", ""]


def test_the_batches_of_a_trigger_share_its_duration():
    cold, batch = {"events": 1, "trigger_ms": 9_000}, {"events": 100, "trigger_ms": 500, "cuts": 2}

    assert against.warm_rate([cold, batch, batch]) == 400


def test_the_installations_take_turns_to_go_first():
    values = iter((2, 4, 9, 3))

    assert against.alternate(lambda _: next(values), Path("python"), 2) == {
        "this": [4, 9],
        "other": [2, 3],
        "ratio": 2.5,
    }


@pytest.mark.parametrize(
    ("flags", "message"),
    [
        ({"tasks": "1,65"}, "--tasks"),
        ({"only": ["job"]}, "needs --against"),
        ({"only": ["shard"]}, "--only"),
        ({"against": Path("/no/python")}, "not a Python with totalorder"),
    ],
)
def test_bad_flags_fail_before_anything_is_measured(flags, message, tmp_path):
    with pytest.raises(SettingsError, match=message):
        command.run(Request(size=Size.SMOKE, out=tmp_path, flags=flags))


def test_flags_choose_the_tasks_and_the_cut():
    plan = command.narrowed(PLANS[Size.FULL], {"tasks": "64, 1", "cut": 1_000})

    assert plan.ks == (1, 64)
    assert plan.events("single", 64) == (1 + plan.triggers) * 64_000


def test_the_manual_shows_the_stored_results():
    text = (publish.FOLDER / "README.md").read_text(encoding="utf-8")
    data = json.loads((publish.FOLDER / "scale.json").read_text(encoding="utf-8"))

    assert "<!-- scale -->" in text
    assert publish.page(text, data) == text, "run `python -m totalorder.bench.scale.publish`"
