"""The temporary files of a killed job do not accumulate."""

import os
import signal
import subprocess
import sys
import zipfile

import pytest

from totalorder.jobs.spark.scratch import Scratch

_JOB = """
import os, signal, sys
from totalorder.sinks.session import QUICK, end_session, start_delta_session

spark = start_delta_session("test", QUICK | {"spark.jars": sys.argv[1]})
if sys.argv[2] == "killed":
    java = spark.sparkContext._gateway.proc
    java.kill()
    java.wait()
    os.kill(os.getpid(), signal.SIGKILL)
end_session(spark)
"""


def test_a_directory_in_use_or_without_a_lock_is_kept(tmp_path):
    (unknown := tmp_path / "totalorder-spark-notes").mkdir()
    first, second = Scratch(str(tmp_path)), Scratch(str(tmp_path))
    assert set(tmp_path.iterdir()) == {unknown, first.path, second.path}
    for scratch in (first, second, first):
        scratch.remove()
    assert list(tmp_path.iterdir()) == [unknown]


@pytest.mark.long
@pytest.mark.spark
@pytest.mark.timeout(900)
def test_the_next_start_removes_the_jars_of_a_killed_job(tmp_path):
    jar, temporary = tmp_path / "store.jar", tmp_path / "tmp"
    zipfile.ZipFile(jar, "w").close()
    temporary.mkdir()

    def run(how):
        return subprocess.call([sys.executable, "-c", _JOB, jar, how], env=os.environ | {"TMPDIR": str(temporary)})

    assert run("killed") == -signal.SIGKILL
    assert list(temporary.rglob("store.jar"))
    assert run("stopped") == 0
    assert [path for path in temporary.iterdir() if path.is_dir()] == []
