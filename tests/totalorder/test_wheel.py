"""A base install of the wheel has the files that the docs mention, and commands name the extra that they need."""

import shutil
import stat
import zipfile
from pathlib import Path

import pytest
from builders.record_batches import batch
from harness.fresh_python import FreshPython

pytestmark = pytest.mark.slow

ROOT = Path(__file__).resolve().parents[2]
NOWHERE = ("--bootstrap-servers", "127.0.0.1:1")
DECODE = f"""
from totalorder import Subscriber
from totalorder.kafka.decoding.batches import Part, decode
data = {batch(0, [(0, 5, None, b"v", [])] * 100)!r}
for _ in range(500):
    assert decode(data, [Part(0, len(data), 0)])[0].block.values() == [b"v"] * 100
"""


@pytest.fixture(scope="module")
def base(tmp_path_factory: pytest.TempPathFactory) -> FreshPython:
    """A Python in which the project's wheel is installed, without extras."""
    made = FreshPython(tmp_path_factory.mktemp("base"), "totalorder")
    made.install_shared_wheel(tmp_path_factory)
    made.environment["TOTALORDER_CACHE"] = str(made.root / "cache")
    return made


def test_the_wheel_holds_settings_and_jobs(base: FreshPython) -> None:
    (wheel,) = base.root.glob("*.whl")
    held = set(zipfile.ZipFile(wheel).namelist())
    assert {f"totalorder/conf/{path.name}" for path in (ROOT / "conf").iterdir()} <= held
    assert {"totalorder/streaming/job.py", "totalorder/sinks/job.py", "totalorder/py.typed"} <= held


def test_the_wheel_has_the_compiled_decoder_and_needs_no_numba(base: FreshPython) -> None:
    assert base.run("python", "-c", DECODE) == ""
    assert "No module named 'numba'" in base.run("python", "-c", "import numba", code=1)


@pytest.mark.long
def test_without_a_compiler_the_installation_succeeds_and_a_busy_reader_warns_once(tmp_path: Path) -> None:
    python = FreshPython(tmp_path, "totalorder", has_compiler=False)
    python.install_from_git()
    (warning,) = python.run("python", "-c", DECODE).splitlines()
    assert "the decoder is not compiled. Install a C compiler" in warning


@pytest.mark.parametrize("job", ["streaming/job.py", "sinks/job.py"])
def test_documented_submit_steps_work_for_an_installed_job(base: FreshPython, tmp_path: Path, job: str) -> None:
    page = ROOT / "docs/operations/deployment.md"
    lines = [line.strip() for line in page.read_text(encoding="utf-8").splitlines()]
    begin = next(number for number, line in enumerate(lines) if line.startswith("T=$("))
    steps = "\n".join(lines[begin : lines.index("```", begin)])
    assert "$T/streaming/job.py" in steps
    submit = base.bin / "spark-submit"
    submit.write_text('#!/bin/sh\nexec python "$@" --help\n')  # Without Spark, this shows that the file is runnable.
    submit.chmod(submit.stat().st_mode | stat.S_IXUSR)
    said = base.run("/bin/sh", "-e", "-c", f"cd {tmp_path}\n{steps}".replace("streaming/job.py", job))
    assert "--broker-timeout-s" in said
    assert (tmp_path / "conf" / "local.toml").exists()


@pytest.mark.parametrize(
    ("extra", "words"),
    [
        ("spark", ["broker", "--port", "0"]),
        ("spark", ["sequence", "--topics", "orders", "--checkpoint-dir", "state", *NOWHERE]),
        ("spark", ["lineage", "--tables", "tables", *NOWHERE]),
        ("spark", ["audit", "--tables", "tables"]),
        ("spark", ["sql", "--tables", "tables", "SELECT 1"]),
        ("spark", ["upgrade", "--checkpoint-dir", "state", *NOWHERE]),
        ("demo", ["demo"]),
        ("cdc", ["cdc", "check", "--prefix", "shop", *NOWHERE]),
        *(("bench", ["bench", name, "--smoke"]) for name in ("kernel", "growth", "edge")),
    ],
)
def test_a_command_without_its_extra_fails_early_with_an_install_hint(
    base: FreshPython, extra: str, words: list[str]
) -> None:
    said = base.run("totalorder", *words, code=2 if words[0] in ("audit", "sql") else 1)
    assert said.endswith(f"pip install '.[{extra}]'\n")
    assert f"the extra {extra!r}" in said
    assert not set(said.split()) & {"Fetching", "Traceback", "py4j"}


def test_fetching_jars_without_ivy_is_a_message(base: FreshPython) -> None:
    said = base.run("python", "-m", "totalorder.jars", "broker", code=1)
    assert said.endswith("pip install '.[spark]'\n")
    assert not set(said.split()) & {"Fetching", "Traceback"}


@pytest.mark.parametrize("words", [["topics"], ["publish", "a"], ["subscribe", "a", "--id", "b"], ["inspect"]])
def test_base_commands_need_no_extra(base: FreshPython, words: list[str]) -> None:
    """They get as far as creating a client, which rejects the setting."""
    assert "Unknown Kafka client setting: kafka.akcs" in base.run("totalorder", *words, "--kafka", "akcs=1", code=2)


def test_the_cookbooks_tests_need_only_the_wheel_and_their_own_libraries(
    tmp_path: Path, tmp_path_factory: pytest.TempPathFactory
) -> None:
    libraries = ("pytest", "httpx2", "fastapi", "sqlalchemy")
    python = FreshPython(tmp_path, "totalorder", also=libraries)
    python.install_shared_wheel(tmp_path_factory)
    python.environment |= {"PATH": str(python.bin), "JAVA_HOME": ""}
    for name in ("bank.py", "test_bank.py", "reservations.py", "test_reservations.py"):
        shutil.copy(ROOT / "docs/cookbook" / name, tmp_path)

    assert "No module named 'numba'" in python.run("python", "-c", "import numba", code=1)
    assert "8 passed" in python.run("python", "-m", "pytest", "-q", "test_bank.py", "test_reservations.py")
