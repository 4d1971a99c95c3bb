"""The sequencer in the kind of process environment that a container provides."""

import os
import pwd
import shutil
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest
from deployment.jobs import QUICK, ROOT, TOTALORDER, Domain, Job, submit

from totalorder.local.jars import jar_paths
from totalorder.local.java import SHORT_RUN, find_java

pytestmark = [
    *(pytest.mark.broker, pytest.mark.spark, pytest.mark.long, pytest.mark.timeout(1200)),
    pytest.mark.skipif(os.getuid() != 0 or not shutil.which("setpriv"), reason="changing the uid needs root"),
]


@pytest.fixture(scope="module")
def volume() -> Iterator[Path]:
    """A directory that any user can write to. Its path is long, and has a space and a letter that is not ASCII."""
    with tempfile.TemporaryDirectory(prefix="volume of Zoë ", suffix="-" * 50) as folder:
        os.chmod(folder, 0o1777)
        yield Path(folder)


@pytest.mark.parametrize("launcher", ["totalorder", "spark-submit"])
def test_a_uid_without_a_name_or_a_home_runs_the_job(
    launcher: str, domain: Domain, volume: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It can write neither to the installation nor to its working directory."""
    uid = next(uid for uid in range(54_321, 60_000) if uid not in {user.pw_uid for user in pwd.getpwall()})
    for jar_set in ("spark", "fastfs"):
        jar_paths(jar_set)
    monkeypatch.chdir("/")
    user = ["setpriv", "--reuid", uid, "--regid", uid, "--clear-groups", "env", "-i", f"PATH={os.defpath}"]
    user += [f"JAVA_HOME={find_java().path}", f"TMPDIR={volume}"]
    if launcher == "totalorder":
        command = ["LC_ALL=C", TOTALORDER, "sequence", *QUICK]
    else:  # spark-submit itself needs a directory for Ivy before it starts the job.
        options = ("--conf", f"spark.jars.ivy={volume}", "--driver-java-options", SHORT_RUN, "--master", "local[2]")
        command = ["LC_ALL=C.UTF-8", f"PYSPARK_PYTHON={sys.executable}", *submit(*options), ROOT / "streaming/job.py"]
    state = ("--topics", ",".join(domain.topics), "--checkpoint-dir", volume / launcher)
    with Job(*user, *command, *domain.flags, *state) as job:
        domain.pass_events(job)
        assert job.other_lines() == []
        assert not [line for line in job.lines if "Traceback" in line]
    assert (volume / launcher / "domain.json").stat().st_uid == uid
    assert (volume / launcher / "query" / "offsets" / "0").exists()
