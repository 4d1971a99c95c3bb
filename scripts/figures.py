"""Measure the published figures with `totalorder bench`, store them, and rewrite their tables and plot."""

import argparse
import json
import os
import platform
import shlex
import subprocess
import sys
import time
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import figures_pages
import figures_services
import psutil
from figures_results import COMMANDS, RESULTS, ROOT, Run, Trials, comparisons, trials_of

_TOLERANCE = 1.5
"""A ratio that differs from the published one by more than this factor is marked."""


def measure() -> Run:
    """Run the benchmarks one after another, and return every trial with the commit and the hardware."""
    started_s, commit = time.monotonic(), _commit()
    trials: Trials = {}
    for name, command in COMMANDS.items():
        trials |= trials_of(name, _bench(command))

    return {
        "commit": commit,
        "date": datetime.now(UTC).date().isoformat(),
        "minutes": round((time.monotonic() - started_s) / 60),
        "hardware": _hardware(),
        "trials": trials,
    }


def measure_services(benchmark: str, files: list[Path]) -> Run:
    """Run `bench services` or `bench replicas`, or read its JSON output from files of this commit and machine."""
    origin = {"commit": _commit(), "date": datetime.now(UTC).date().isoformat(), "hardware": _hardware()}
    try:
        outputs = [json.loads(file.read_text(encoding="utf-8")) for file in files]
        return origin | figures_services.result_of(outputs or [_bench(figures_services.COMMANDS[benchmark])])
    except (OSError, ValueError, KeyError, TypeError) as error:
        sys.exit(f"figures: --{benchmark} needs the output of `totalorder bench {benchmark} --json`: {error!r}")


def _bench(command: str) -> Any:
    print(f"figures: totalorder bench {command}", file=sys.stderr, flush=True)
    program = [str(Path(sys.executable).with_name("totalorder")), "bench", *shlex.split(command), "--json"]
    done = subprocess.run(program, stdout=subprocess.PIPE, check=False)
    if done.returncode:
        sys.exit("figures: that benchmark failed, so no file was changed")
    return json.loads(done.stdout)


def _commit() -> str:
    command = ["git", "-C", str(ROOT), "describe", "--always", "--abbrev=8", "--exclude=*"]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    if done.returncode:
        sys.exit("figures: the results name their commit, so run this in a git clone")

    changed = ["git", "-C", str(ROOT), "diff", "--quiet", "HEAD", "--", ".", ":!docs", ":!tests", ":!*.md"]
    return done.stdout.strip() + ("-dirty" if subprocess.run(changed, check=False).returncode else "")


def _hardware() -> dict[str, Any]:
    lines = Path("/proc/cpuinfo").read_text(encoding="utf-8").splitlines()
    names = [line.partition(":")[2].strip() for line in lines if line.startswith("model name")]
    return {
        "cpu": names[0] if names else platform.machine(),
        "cores": len(os.sched_getaffinity(0)),
        "memory_gib": round(psutil.virtual_memory().total / 2**30),
        "python": platform.python_version(),
    }


def compare(stored: list[Run], run: Run) -> None:
    """Print each ratio of a new run beside the published one."""
    published = comparisons(stored)
    print(f"{'Ratio to the baseline':52} published  this run")
    for name, found in comparisons([run]).items():
        if name in published:
            before, now = published[name].ratio.median, found.ratio.median
            mark = f"  differs by over {_TOLERANCE} times" if max(now / before, before / now) > _TOLERANCE else ""
            print(f"{name:52} {before:9.2f} {now:9.2f}{mark}")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    modes = parser.add_mutually_exclusive_group()
    modes.add_argument("--add", action="store_true", help="pool this run with the stored ones of the same machine")
    modes.add_argument("--render", action="store_true", help="measure nothing, and rewrite from the stored results")
    for benchmark in figures_services.COMMANDS:
        modes.add_argument(
            f"--{benchmark}",
            nargs="*",
            type=Path,
            metavar="FILE",
            help=f"replace only the result of `bench {benchmark}`: measure it, or read its JSON from these files",
        )
    arguments = parser.parse_args()

    runs: list[Run] = json.loads(RESULTS.read_text(encoding="utf-8"))["runs"] if RESULTS.exists() else []
    if arguments.add and any(run["hardware"] != _hardware() for run in runs):
        sys.exit("figures: the stored results are from other hardware. Run without --add to replace them")
    services = figures_services.stored()
    chosen = {name: files for name in figures_services.COMMANDS if (files := getattr(arguments, name)) is not None}
    if not arguments.render and not arguments.add:
        for benchmark in chosen or figures_services.COMMANDS:
            services[benchmark] = measure_services(benchmark, chosen.get(benchmark, []))
    if not arguments.render and not chosen:
        run = measure()
        if runs:
            compare(runs, run)
        runs = [*runs, run] if arguments.add else [run]
        RESULTS.write_text(figures_pages.results_text(runs), encoding="utf-8")
    for benchmark, result in services.items():
        figures_services.file_of(benchmark).write_text(figures_pages.json_text(result), encoding="utf-8")

    for path, text in figures_pages.pages(runs, **services).items():
        path.write_text(text, encoding="utf-8")
    figures_pages.draw(runs)
    print("The tables and the plot now show the stored results. `git diff` shows what changed.")


if __name__ == "__main__":
    try:
        main()
    except KeyboardInterrupt:
        sys.exit(130)
