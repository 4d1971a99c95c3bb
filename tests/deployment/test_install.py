"""One `pip install` gives both jobs and the README's uses, outside a checkout."""

import os
import re
import shutil
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import pytest
from deltalake import DeltaTable
from deployment.jobs import QUICK, ROOT, Domain, Job, output_of
from deployment.servers import BOUND_S
from harness.fresh_python import SCRIPTS, FreshPython
from waiting import wait_until

from totalorder.local.jars import cache_dir
from totalorder.local.java import SHORT_RUN, find_java

pytestmark = [pytest.mark.broker, pytest.mark.spark, pytest.mark.timeout(2400)]
UNITY_CATALOG = "io.unitycatalog:unitycatalog-client,io.unitycatalog:unitycatalog-hadoop"
"""Delta depends on these, but tables at a path do not need them. A Maven mirror may lack their newest versions."""


def repository(folder: Path) -> Path:
    """Commit the files of the working tree to a new repository."""
    for name in output_of("git", "-C", ROOT, "ls-files", "-co", "--exclude-standard").splitlines():
        if (ROOT / name).is_file():
            (folder / name).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(ROOT / name, folder / name)
    git = ("git", "-C", folder, "-c", "user.name=test", "-c", "user.email=test@example.com")
    for words in (("init", "-q"), ("add", "."), ("commit", "-q", "-m", "Add all files")):
        output_of(*git, *words)
    return folder


@pytest.mark.long
@pytest.mark.parametrize("source", ["wheel", "git"])
def test_one_pip_install_gives_both_jobs(
    source: str, domain: Domain, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """pip chooses the newest Spark that fits. The jobs use the shipped settings, under spark-submit for the wheel.

    This test uses the package index and the Maven repository.
    """
    origin, programs = repository(tmp_path / "source"), tmp_path / "venv" / "bin"
    output_of(sys.executable, "-m", "venv", programs.parent)
    url = f"git+file://localhost{origin}"  # pip 23 needs a host.
    if source == "wheel":
        output_of(programs / "pip", "wheel", "--no-deps", "-w", tmp_path, origin)
        url = next(tmp_path.glob("*.whl")).as_uri()
    extras = "spark,delta" if source == "git" else "spark"
    output_of(programs / "pip", "install", "--no-compile", f"totalorder[{extras}] @ {url}")
    assert "No broken requirements" in output_of(programs / "pip", "check")
    shutil.rmtree(origin)

    monkeypatch.chdir(tmp_path)
    for name in ("TOTALORDER_CACHE", "SPARK_HOME", "PYSPARK_PYTHON", "PYTHONPATH", "PYTHONDONTWRITEBYTECODE"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    monkeypatch.setenv("JAVA_HOME", str(find_java().path))
    monkeypatch.setenv("PATH", f"{programs}{os.pathsep}{os.environ['PATH']}")
    package = Path(output_of(programs / "python", "-c", "import totalorder; print(*totalorder.__path__)").strip())
    sequence, lineage = ([programs / "totalorder", name, *QUICK] for name in ("sequence", "lineage"))
    if source == "wheel":
        submit = (programs / "spark-submit", "--master", "local[2]", "--driver-java-options", SHORT_RUN)
        sequence, lineage = ([*submit, package / name / "job.py"] for name in ("streaming", "sinks"))
    monkeypatch.setenv("TOTALORDER_TOPIC_PATTERN", "|".join(domain.topics))
    with Job(*sequence, "--config", package / "conf" / "local.toml", *domain.flags) as job:
        domain.pass_events(job)
        assert not [line for line in job.lines if "executors read more slowly" in line], "nothing was compiled"
    monkeypatch.delenv("TOTALORDER_TOPIC_PATTERN")
    with Job(*lineage, "--config", package / "conf" / "lineage.toml", *domain.flags, "--until-caught-up") as job:
        job.succeeds("caught up")
    tables = tmp_path / ".cache" / "lineage" / "totalorder"
    for name in ("events", "deliveries"):
        assert DeltaTable(tables / name).to_pyarrow_dataset().count_rows() == domain.sent
    if source == "git":
        output_of(programs / "totalorder", "audit", "--tables", tables)
        with monkeypatch.context() as example:
            options = f"--exclude-packages {UNITY_CATALOG} --driver-java-options '{SHORT_RUN}'"
            example.setenv("PYSPARK_SUBMIT_ARGS", f"{options} pyspark-shell")
            said = output_of(programs / "python", ROOT / "docs/cookbook/audit_tables.py", tables)
        assert f"{domain.sent} deliveries, 0 without a stamp" in said
        with Job(*lineage, "--tables", tables, "--compact") as job:
            job.succeeds("compacted")


def readme_block(language: str, word: str) -> str:
    blocks = re.findall(rf"```{language}\n(.*?)```", (ROOT / "README.md").read_text(encoding="utf-8"), re.DOTALL)
    (found,) = (block for block in blocks if word in block)
    return found


def trace_steps(text: str) -> set[tuple[str, str]]:
    """Return the event's topic with each line of its timeline, without the times, its place and the code's checksum."""
    events = re.findall(r"^(\w+), partition .*, key 4711\n((?:  .*\n)+)", text, re.MULTILINE)
    ((topic, lines),) = events
    lines = re.sub(r"(code|g) \w+$", r"\1", lines, flags=re.MULTILINE)
    return {(topic, line.rpartition("  ")[2]) for line in lines.splitlines()}


@contextmanager
def terminal(python: FreshPython, name: str, *command: str) -> Iterator[Callable[[str], str]]:
    """Run a command until Ctrl-C. Yield a function that waits for a text, and returns all output so far."""
    path = python.folder / f"{name}.out"
    with path.open("w") as file:
        process = subprocess.Popen(
            command, cwd=python.folder, env=python.environment, stdout=file, stderr=file, process_group=0
        )

    def until(text: str) -> str:
        wait_until(lambda: text in path.read_text() or process.poll() is not None, f"{name}: {text}", bound_s=BOUND_S)
        assert text in path.read_text(), path.read_text()
        return path.read_text()

    try:
        yield until
    finally:
        with suppress(ProcessLookupError, subprocess.TimeoutExpired):
            os.killpg(process.pid, signal.SIGINT)
            process.wait(60)
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        process.wait(BOUND_S)


def test_the_three_uses_of_the_readme_run_as_written(tmp_path: Path, tmp_path_factory: pytest.TempPathFactory) -> None:
    """Only the broker's port and the JVM's tuning differ. The dependencies are links to those of this Python."""
    (requirement,) = re.findall(r"`(totalorder\[.*?\])`", (ROOT / "README.md").read_text(encoding="utf-8"))
    python = FreshPython(tmp_path, requirement)
    python.install_shared_wheel(tmp_path_factory)
    for name in ("spark-submit", "find-spark-home", "find_spark_home.py"):  # pip installs them beside Python
        shutil.copy(Path(SCRIPTS, name), python.bin)
    python.environment |= {"TOTALORDER_CACHE": str(cache_dir()), "PYTHONUNBUFFERED": "1"}

    with ExitStack() as terminals:
        broker = terminals.enter_context(terminal(python, "broker", "totalorder", "broker", "--port", "0"))
        (servers,) = re.findall(r"listens on (\S+)", broker("Ctrl-C"))
        python.environment["TOTALORDER_BOOTSTRAP_SERVERS"] = servers

        python.environment["SPARK_SUBMIT_OPTS"] = SHORT_RUN
        job = terminals.enter_context(terminal(python, "job", "sh", "-ec", readme_block("sh", "spark-submit")))
        del python.environment["SPARK_SUBMIT_OPTS"]
        job("sequencer ready")

        def program_with(text: str) -> str:
            return readme_block("python", text).replace(
                'domain="shop"', f'domain="shop", bootstrap_servers="{servers}"'
            )

        (python.folder / "shop.py").write_text(program_with("to.Service("), encoding="utf-8")
        output = python.run("sh", "-ec", readme_block("sh", "python shop.py"))
        assert output.endswith(readme_block("text", "Ann has")), output

        with terminal(python, "program", "python", "-c", program_with("to.Subscriber(")) as program:
            payment, order = re.findall(r"echo ('.*')", readme_block("sh", "totalorder publish"))
            assert f"payments b{payment}\norders b{order}\n" in program("orders b")

        output = python.run("sh", "-ec", readme_block("sh", "totalorder trace"))
    assert trace_steps(readme_block("text", "published")) <= trace_steps(output), output
