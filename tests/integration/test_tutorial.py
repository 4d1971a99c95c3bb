"""Follow docs/tutorial.md as a reader does: save its files, run its commands in two terminals, and compare the output.

Only the ports differ. The text before a block says which file it belongs to, and whether to repeat a command.
"""

import os
import re
import shlex
import signal
import subprocess
import sys
import sysconfig
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from pathlib import Path

import pytest
from harness.fresh_python import FreshPython
from harness.spark_process import START_BOUND_S
from waiting import LONG_PAUSE_S, wait_until

from totalorder.local.broker import free_port, is_port_free
from totalorder.local.jars import cache_dir

pytestmark = [pytest.mark.broker, pytest.mark.spark, pytest.mark.timeout(1800)]
PAGE = (Path(__file__).parents[2] / "docs" / "tutorial.md").read_text(encoding="utf-8")
BOUND_S = 2 * START_BOUND_S
LONG_SECTIONS = ("Stop Kafka and Spark", "8. Add a region", "Clean up")
"""CI omits these sections, which start Kafka and Spark again."""
VARYING = {
    r"(?m)^[A-Z].* …\n": "",  # a command prints such a notice only if a step takes long
    r"passed in [\d.]+s( \([\d:]+\))?": "passed",  # pytest also prints a minute or more as 0:01:19
    r"[\d,]+ rows, rules 1, code \w+": "rows",  # the ports change the code's checksum, and CI sends fewer requests
    r"release \w+ instead of \w+": "release",
    r"at position \d+": "at position",
    "late read p1 p4 p2 p3 and Ann has 6": "late read p2 p3 p1 p4 and Ann has 20",  # the page names both
}
_BLOCK = re.compile(r"^```(\w+)\n(.*?)^```\n(?:\n```text\n(.*?)^```\n)?", re.DOTALL | re.MULTILINE)


@dataclass(frozen=True, kw_only=True)
class Step:
    section: str
    introduction: str
    language: str
    code: str
    output: str


def steps(page: str) -> Iterator[Step]:
    """Yield each block of code, with the paragraph before it and the output after it."""
    for block in _BLOCK.finditer(page):
        before = page[: block.start()].rstrip()
        yield Step(
            section=re.findall(r"^##+ (.*)", before, re.MULTILINE)[-1],
            introduction=" ".join(before.rpartition("\n\n")[2].split()),
            language=block[1],
            code=block[2],
            output=block[3] or "",
        )


def normalized(output: str) -> str:
    for pattern, replacement in VARYING.items():
        output = re.sub(pattern, replacement, output)
    return "".join(f"{line.rstrip()}\n" for line in output.splitlines())


def matches(printed: str, output: str) -> bool:
    """Whether the output is the printed one, in which a line `...` stands for any lines."""
    lines = normalized(printed).splitlines(keepends=True)
    pattern = "".join(r"(?:.*\n)*" if line == "...\n" else re.escape(line) for line in lines)
    return re.fullmatch(pattern, normalized(output)) is not None


class Terminals(ExitStack):
    """The first terminal runs `totalorder dev`. The second is one shell, which keeps its functions and jobs."""

    def __init__(self, home: Path, environment: dict[str, str], kafka_port: int) -> None:
        super().__init__()
        self._home = home
        self._kafka_port = kafka_port
        self._environment = environment | {
            "HOME": str(home),
            "TOTALORDER_BOOTSTRAP_SERVERS": f"localhost:{kafka_port}",
            "TOTALORDER_CACHE": str(cache_dir()),
        }
        self._dev: subprocess.Popen[str] | None = None
        self._shell = self._start(["bash"], cwd=home, stdin=subprocess.PIPE)

    @property
    def directory(self) -> Path:
        return Path(self.run("pwd").strip())

    def run(self, commands: str) -> str:
        """Run commands in the second terminal, and return what they print."""
        script, output, done = (self._home / name for name in ("commands", "output", "done"))
        script.write_text(commands)
        done.unlink(missing_ok=True)

        print(f"source {script} < /dev/null > {output} 2>&1; touch {done}", file=self._shell.stdin, flush=True)
        wait_until(done.exists, commands, bound_s=BOUND_S)
        return output.read_text()

    def start_dev(self, step: Step) -> None:
        self.interrupt_dev()
        output = self._home / "dev.out"
        with output.open("w") as file:
            command = [*shlex.split(step.code), f"--port={self._kafka_port}"]
            dev = self._dev = self._start(command, cwd=self.directory, stdout=file, stderr=file)

        wait_until(lambda: "is ready" in output.read_text() or dev.poll() is not None, step.code, bound_s=BOUND_S)
        assert matches(step.output, output.read_text()), output.read_text()

    def interrupt_dev(self) -> None:
        if self._dev is not None:
            os.killpg(self._dev.pid, signal.SIGINT)
            assert self._dev.wait(BOUND_S) == 0

    def _start(self, command: list[str], **options) -> subprocess.Popen[str]:
        process = subprocess.Popen(command, env=self._environment, text=True, process_group=0, **options)
        self.enter_context(process)
        self.callback(self._kill, process)
        return process

    @staticmethod
    def _kill(process: subprocess.Popen[str]) -> None:
        """The broker and the jobs end when `dev` does."""
        if process.returncode is None:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)


def follow(step: Step, terminals: Terminals) -> None:
    if step.language == "python":
        ((verb, name),) = re.findall(r"(Save|Append) \w+ \w+ `(\w+\.py)`:$", step.introduction)
        with (terminals.directory / name).open("x" if verb == "Save" else "a") as file:
            file.write(step.code)
        return

    assert step.language == "sh", step
    if step.code.startswith("totalorder dev "):
        terminals.start_dev(step)
        return

    def prints_its_output() -> bool:
        output = terminals.run(step.code)
        sys.stdout.write(step.code + output)  # pytest shows this transcript after a failure
        return matches(step.output, output)

    if "repeat this" in step.introduction:
        wait_until(prints_its_output, step.code, bound_s=START_BOUND_S, pause_s=4 * LONG_PAUSE_S)
    else:
        assert prints_its_output(), f"{step.section}: the page shows\n{step.output}"


def installed(root: Path, folders: pytest.TempPathFactory) -> dict[str, str]:
    """Return an environment that has only the packages of the page's `pip install`, with totalorder as a wheel."""
    ((requirement, others),) = re.findall(r"pip install '(\S+) @ \S+' (.*)", PAGE)
    python = FreshPython(root, requirement, also=tuple(others.split()))
    python.install_shared_wheel(folders)
    for name in ("uvicorn", "pytest"):  # pip installs these commands beside Python
        script = Path(sysconfig.get_path("scripts"), name).read_text().partition("\n")[2]
        (python.bin / name).write_text(f"#!{python.bin}/python\n{script}")
        (python.bin / name).chmod(0o755)
    return python.environment


def free_ports() -> dict[str, int]:
    """Return a replacement for each port of the page. `dev` gives the second site the port after the first."""
    for _ in range(100):
        first = free_port()
        ports = {printed: first + index for index, printed in enumerate(("9092", "9093", "8001", "8002"))}
        if all(map(is_port_free, ports.values())):
            return ports
    raise AssertionError("no four consecutive ports are free")


@pytest.mark.parametrize(
    ("source", "omitted"),
    [
        pytest.param("wheel", LONG_SECTIONS, id="short"),
        pytest.param("wheel", (), id="wheel", marks=pytest.mark.long),
        pytest.param("clone", (), id="clone", marks=pytest.mark.long),
    ],
)
def test_the_tutorial_runs_as_printed(
    source: str, omitted: tuple[str, ...], tmp_path: Path, tmp_path_factory: pytest.TempPathFactory
) -> None:
    if source == "wheel":
        environment = installed(tmp_path, tmp_path_factory)
    else:
        environment = os.environ | {"PATH": f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"}
    ports = free_ports()
    page = re.sub(rf"\b({'|'.join(ports)})\b", lambda port: str(ports[port[0]]), PAGE)
    assert {step.section for step in steps(page)} >= set(LONG_SECTIONS)

    with Terminals(tmp_path, environment, ports["9092"]) as terminals:
        for step in steps(page):
            if step.section not in omitted:
                follow(step, terminals)
