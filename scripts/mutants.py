"""Mutation testing: applies each small fault in tests/mutants to a copy of the repository and expects a test to fail.

    python scripts/mutants.py [--guarantees] [--jobs N] [--only TEXT]… [--stages N] [--no-baseline] [--check]

Each TOML file names a source file, the stages of tests to run (smallest first) and the mutants. A mutant has a name,
the text to replace, which must occur exactly once, and its replacement. A mutant that has no observable effect gives
the reason in `equivalent`.

`--guarantees` runs guarantees.toml instead of the other files. There each mutant names its own `file`, one `test` and a
`failure`. It counts as killed only if the test fails with an error that contains that text, and never by a timeout.

Each worker has its own copy of the repository. Test runs are forked from a process that has imported the slow
third-party modules but none of the project's, and Hypothesis does not shrink failures. Every stage first runs without a
mutant, which sets its time limit: a mutant that makes it five times slower also counts as killed.

The exit code is 1 if a mutant survives or an equivalent one is killed. It is 2 if the tests fail without a mutant or a
mutant no longer matches its source. `--check` only checks that the mutants of all files match.
"""

import argparse
import ast
import importlib.util
import multiprocessing
import os
import queue
import shutil
import signal
import subprocess
import sys
import tempfile
import threading
import time
import tomllib
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass, replace
from functools import lru_cache
from multiprocessing.connection import Connection
from multiprocessing.context import ForkServerProcess
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
LISTS = ROOT / "tests" / "mutants"
_LEFT_OUT = shutil.ignore_patterns(".git", ".venv", ".cache", ".hypothesis", "build", "dist", "*.egg-info", "bench-*")
_FIELDS = {"name", "old", "new", "equivalent", "file", "test", "failure"}
_LONGEST_S = 1_800.0
_MIN_S, _TIMES = 60.0, 5.0
_END_S = 10.0
_NO_TESTS, _FOREIGN = 5, 77
"""Results of a test run: pytest's exit code for no tests, and our code for sources imported from another tree."""
_SLOW = ("hypothesis", "kafka", "numba", "pandas", "pyarrow", "pyspark.sql", "pytest", "sqlalchemy")
"""The modules that dominate the tests' import time. Those that are not installed are skipped."""
_FORKS = multiprocessing.get_context("forkserver")
Stage = tuple[str, ...]


class MutantError(Exception):
    """The mutants cannot be run, because a mutant file or the repository is invalid."""


@dataclass(frozen=True, kw_only=True)
class Mutant:
    """One fault. `name` is prefixed with the name of its TOML file."""

    name: str
    file: str
    old: str
    new: str
    stages: tuple[Stage, ...]
    equivalent: str
    failure: str
    """The text that the killing error must contain. Only the mutants of guarantees have one."""

    def mutated(self, source: str) -> str:
        """Returns the mutated source. Raises MutantError if it does not match, is invalid or changes nothing."""
        count = source.count(self.old)
        if count != 1:
            raise MutantError(
                f"{self.name}: the text to replace occurs {count} times in {self.file}, but must occur once"
            )
        changed = source.replace(self.old, self.new)
        try:
            same = _syntax(source) == _syntax(changed)
        except SyntaxError as error:
            raise MutantError(f"{self.name}: the mutated {self.file} is not valid Python ({error})") from None
        if same:
            raise MutantError(f"{self.name} changes nothing")
        return changed


@lru_cache(maxsize=8)  # Consecutive mutants usually share their source.
def _syntax(source: str) -> str:
    return ast.dump(ast.parse(source))


@dataclass(frozen=True, kw_only=True)
class Outcome:
    """The result for one mutant. `killer` is the test that failed, or "" if the mutant survived."""

    mutant: Mutant
    killer: str
    errors: str
    took_s: float

    @property
    def is_killed(self) -> bool:
        """Whether a test failed, with the message that the mutant names if it names one."""
        return bool(self.killer) and self.mutant.failure in self.errors

    @property
    def is_well(self) -> bool:
        return not self.killer if self.mutant.equivalent else self.is_killed

    def __str__(self) -> str:
        equivalent = f"equivalent: {self.mutant.equivalent}" if self.mutant.equivalent else ""
        if self.killer and not self.is_killed:
            return f"FAILED WITHOUT {self.mutant.failure!r}: {self.killer}\n{self.errors}"
        if self.killer:
            return f"killed by {self.killer}" + (f", although marked as {equivalent}" if equivalent else "")
        return equivalent or "SURVIVED"


def main() -> int:
    options = _options()
    try:
        mutants = [
            replace(mutant, stages=mutant.stages[: options.stages])
            for mutant in load()
            if any(text in mutant.name for text in options.only or [""])
            and (options.check or bool(mutant.failure) == options.guarantees)
        ]
        if not mutants:
            raise MutantError(f"no mutant's name contains any of {options.only}")
        for mutant in mutants:
            mutant.mutated((ROOT / mutant.file).read_text(encoding="utf-8"))
        if options.check:
            print(f"{len(mutants)} mutants match their sources")
            return 0
        signal.signal(signal.SIGTERM, lambda *_: sys.exit(2))
        os.environ["PYTHONHASHSEED"] = "0"
        _FORKS.set_forkserver_preload(["__main__", *_SLOW])
        outcomes = run(mutants, options.jobs, has_baseline=not options.no_baseline)
    except MutantError as unfit:
        print(f"mutants: {unfit}", file=sys.stderr)
        return 2
    return _report(outcomes)


def _options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description="Apply small faults to a copy of the code and check that tests fail.")
    parser.add_argument("--guarantees", action="store_true", help="run the guarantees' mutants, on Kafka and Spark")
    parser.add_argument("--no-baseline", action="store_true", help="assume that the tests pass without a mutant")
    parser.add_argument("--jobs", type=int, default=os.cpu_count() or 1, help="parallel workers (default: all cores)")
    parser.add_argument("--only", action="append", help="run only mutants whose name contains this text; repeatable")
    parser.add_argument("--stages", type=int, help="maximum number of test stages; use 1 for a quick check")
    parser.add_argument("--check", action="store_true", help="only check that each mutant still matches its source")
    return parser.parse_args()


def load() -> list[Mutant]:
    """Loads all mutants. Raises MutantError if a file has unknown fields or duplicate names."""
    found: list[Mutant] = []
    for path in sorted(LISTS.glob("*.toml")):
        content = tomllib.loads(path.read_text(encoding="utf-8"))
        for one in content["mutants"]:
            if unknown := one.keys() - _FIELDS:
                raise MutantError(f"{path.name} has unknown fields: {', '.join(sorted(unknown))}")
            found.append(
                Mutant(
                    name=f"{path.stem}/{one['name']}",
                    file=one.get("file") or content["file"],
                    old=one["old"],
                    new=one["new"],
                    stages=((one["test"],),) if "test" in one else tuple(map(tuple, content["stages"])),
                    equivalent=one.get("equivalent", ""),
                    failure=one.get("failure", ""),
                )
            )
    names = [mutant.name for mutant in found]
    if twice := sorted({name for name in names if names.count(name) > 1}):
        raise MutantError(f"duplicate mutant names: {', '.join(twice)}")
    return found


def run(mutants: list[Mutant], jobs: int, *, has_baseline: bool) -> list[Outcome]:
    """Tests each mutant and prints the progress."""
    jobs = max(1, min(jobs, len(mutants)))
    with tempfile.TemporaryDirectory(prefix="totalorder-mutants-") as folder:
        trees = [Tree(Path(folder) / str(number)) for number in range(jobs)]
        pool: queue.Queue[Tree] = queue.Queue()
        for tree in trees:
            pool.put(tree)
        outcomes: list[Outcome] = []
        counting = threading.Lock()
        limits: dict[Stage, float] = {}

        @contextmanager
        def taken() -> Iterator[Tree]:
            tree = pool.get()
            try:
                yield tree
            finally:
                pool.put(tree)

        def measure(stage: Stage) -> tuple[Stage, float]:
            with taken() as tree:
                return stage, tree.baseline(stage)

        def attempt(mutant: Mutant) -> None:
            with taken() as tree:
                outcome = tree.attempt(mutant, limits)
            with counting:
                outcomes.append(outcome)
                print(f"{len(outcomes)}/{len(mutants)} {mutant.name}: {outcome} ({outcome.took_s:.0f} s)", flush=True)

        with ThreadPoolExecutor(jobs) as workers:
            try:
                limits |= workers.map(measure, _baselines(mutants) if has_baseline else [])
                # Equivalent mutants run every stage, so start them first to keep all workers busy until the end.
                longest_first = sorted(mutants, key=lambda mutant: not mutant.equivalent)
                for done in [workers.submit(attempt, mutant) for mutant in longest_first]:
                    done.result()
            finally:
                workers.shutdown(wait=False, cancel_futures=True)
                for tree in trees:
                    tree.end()
    return outcomes


def _baselines(mutants: list[Mutant]) -> list[Stage]:
    """Returns the runs without a mutant. The tests of guarantees need no time limits, so they share their servers."""
    stages = list(dict.fromkeys(stage for mutant in mutants for stage in mutant.stages))
    if all(mutant.failure for mutant in mutants):
        return [tuple(sorted(test for (test,) in stages))]
    return stages


def _report(outcomes: list[Outcome]) -> int:
    killed = sum(outcome.is_killed for outcome in outcomes)
    equivalent = sum(not outcome.killer and outcome.is_well for outcome in outcomes)
    wrong = [outcome for outcome in outcomes if not outcome.is_well]
    print(f"\n{len(outcomes)} mutants: {killed} killed, {equivalent} equivalent, {len(wrong)} unexpected")
    for outcome in sorted(wrong, key=lambda outcome: outcome.mutant.name):
        print(f"  {outcome.mutant.name}: {outcome}")
    return 1 if wrong else 0


class Tree:
    """A copy of the repository in which one mutant at a time is tested."""

    def __init__(self, root: Path) -> None:
        self._root = root
        self._output = root.with_suffix(".out")
        self._process: ForkServerProcess | None = None
        self._is_over = False
        shutil.copytree(ROOT, root, ignore=_LEFT_OUT, symlinks=True)
        (root / ".cache").symlink_to(ROOT / ".cache")
        subprocess.run([sys.executable, root / "scripts" / "link_tree.py"], check=True)

    def baseline(self, stage: Stage) -> float:
        """Runs a stage without a mutant and returns its time limit in seconds. Raises MutantError if it fails."""
        print(f"without a mutant: {' '.join(stage)}", flush=True)
        began_s = time.monotonic()
        if killer := self._run(stage, _LONGEST_S):
            raise MutantError(f"a test fails without a mutant: {killer}")
        return max(_MIN_S, _TIMES * (time.monotonic() - began_s))

    def attempt(self, mutant: Mutant, limits: dict[Stage, float]) -> Outcome:
        """Runs the stages until a test fails."""
        path, began_s = self._root / mutant.file, time.monotonic()
        source = path.read_text(encoding="utf-8")
        self._write(path, mutant.mutated(source))
        try:
            killers = (self._run(stage, limits.get(stage, _LONGEST_S)) for stage in mutant.stages)
            killer = next((killer for killer in killers if killer), "")
        finally:
            self._write(path, source)
        return Outcome(mutant=mutant, killer=killer, errors=self._errors(), took_s=time.monotonic() - began_s)

    def _errors(self) -> str:
        """Returns the messages of the last run's exceptions, without the source lines that pytest prints."""
        lines = self._output.read_text(encoding="utf-8", errors="replace").splitlines()
        return "\n".join(line for line in lines if line.startswith("E "))

    def _write(self, path: Path, source: str) -> None:
        path.write_text(source, encoding="utf-8")
        # Python validates a .pyc only by the source's size and its mtime in seconds, so it could use a stale one.
        for compiled in (path.parent / "__pycache__").glob(f"{path.stem}.*.pyc"):
            compiled.unlink()

    def _run(self, stage: Stage, limit_s: float) -> str:
        """Runs a stage and returns the failing test, or "" if all pass."""
        receiver, sender = _FORKS.Pipe(duplex=False)
        self._process = _FORKS.Process(target=_test, args=(self._root, stage, self._output, sender))
        self._process.start()
        sender.close()
        in_time = receiver.poll(limit_s)
        code = _code(receiver) if in_time else None
        self._process.join(_END_S if in_time else 0)
        self._kill()
        if self._is_over:
            raise MutantError("the run was interrupted")
        if not in_time:
            return f"timeout: {' '.join(stage)} took more than {limit_s:.0f} s"
        output = self._output.read_text(encoding="utf-8", errors="replace")
        if code == _FOREIGN:
            raise MutantError("the tests imported sources from outside their copy of the repository")
        if code == _NO_TESTS:
            raise MutantError(f"{' '.join(stage)} has no tests:\n{output}")
        return "" if code == 0 else _killer(output)

    def end(self) -> None:
        """Kills the running tests and makes any later run fail."""
        self._is_over = True
        self._kill()

    def _kill(self) -> None:
        """Kills the test process and all processes that it started."""
        if self._process is None or not self._process.is_alive():
            return
        try:
            os.killpg(self._process.pid or 0, signal.SIGKILL)
        except ProcessLookupError:  # It has not created its process group yet.
            self._process.kill()


def _code(receiver: Connection) -> int | None:
    """Returns the exit code that a test run sent, or None if it died before sending one."""
    try:
        return int(receiver.recv())
    except EOFError:
        return None


def _test(root: Path, stage: Stage, output: Path, sender: Connection) -> None:
    """Runs a stage in a copy of the repository, as a child process, and sends pytest's exit code over the pipe."""
    os.setsid()
    with output.open("w") as file:
        for stream in (1, 2):
            os.dup2(file.fileno(), stream)
    os.chdir(root)
    own = str(root / "build" / "typing")  # This must precede the installed packages on the path.
    sys.path[:] = [own, *(path for path in sys.path if path != str(Path(__file__).parent))]
    os.environ.update(PYTHONPATH=own, PYTHONSAFEPATH="1")
    sys.dont_write_bytecode = False  # Otherwise every run recompiles all tests.
    found = importlib.util.find_spec("totalorder.sequencer.engine")
    if found is None or not Path(found.origin or "").resolve().is_relative_to(root.resolve()):
        sender.send(_FOREIGN)
        return

    import pytest
    from hypothesis import Phase, settings

    settings.register_profile("mutants", deadline=None, database=None, phases=[Phase.explicit, Phase.generate])
    options = "-x -q --no-header --tb=short --show-capture=no -p no:cacheprovider"
    options += " --hypothesis-seed=0 --hypothesis-profile=mutants"
    sender.send(int(pytest.main([*stage, *options.split()])))


def _killer(output: str) -> str:
    for line in output.splitlines():
        if line.startswith(("FAILED ", "ERROR ")):
            return line.split(" - ")[0].split(" ", 1)[1]
    return "pytest itself: " + " ".join(output.split())[-300:]


if __name__ == "__main__":
    sys.exit(main())
