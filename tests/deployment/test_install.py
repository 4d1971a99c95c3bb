"""One `pip install` gives both jobs, outside a checkout. These tests use the package index and the Maven repository."""

import os
import shutil
import sys
from pathlib import Path

import pytest
from deltalake import DeltaTable
from deployment.jobs import QUICK, ROOT, Domain, Job, output_of

from totalorder.local.java import SHORT_RUN, find_java

pytestmark = [pytest.mark.broker, pytest.mark.spark, pytest.mark.long, pytest.mark.timeout(2400)]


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


@pytest.mark.parametrize("source", ["wheel", "git"])
def test_one_pip_install_gives_both_jobs(
    source: str, domain: Domain, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """pip chooses the newest Spark that fits. The jobs use the shipped settings, under spark-submit for the wheel."""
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
    monkeypatch.delenv("TOTALORDER_TOPIC_PATTERN")
    with Job(*lineage, "--config", package / "conf" / "lineage.toml", *domain.flags, "--until-caught-up") as job:
        job.succeeds("caught up")
    tables = tmp_path / ".cache" / "lineage" / "totalorder"
    for name in ("events", "deliveries"):
        assert DeltaTable(tables / name).to_pyarrow_dataset().count_rows() == domain.sent
    if source == "git":
        output_of(programs / "totalorder", "audit", "--tables", tables)
        said = output_of(programs / "python", ROOT / "docs/cookbook/audit_tables.py", tables)
        assert f"{domain.sent} deliveries, 0 without a stamp" in said
        with Job(*lineage, "--tables", tables, "--compact") as job:
            job.succeeds("compacted")
