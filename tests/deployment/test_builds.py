"""The package runs its main job without compiled modules. The dependencies are links to those of this Python."""

import os
import shutil

import pytest
from deployment.jobs import QUICK, Job
from harness.fresh_python import FreshPython

from totalorder.local.jars import cache_dir

pytestmark = [pytest.mark.broker, pytest.mark.spark, pytest.mark.long, pytest.mark.timeout(1800)]
READ = """
import sys
from itertools import islice
from totalorder import Reader
domain, servers, count, *topics = sys.argv[1:]
with Reader(topics, domain=domain, bootstrap_servers=servers, start="earliest") as reader:
    assert sorted(int(event.value) for event in islice(reader, int(count))) == list(range(int(count)))
assert "numba" not in sys.modules
"""


def test_an_installation_without_a_compiler_sequences_and_reads(domain, tmp_path, monkeypatch):
    python = FreshPython(tmp_path, "totalorder[spark]", has_compiler=False)
    python.install_wheel()
    shutil.rmtree(tmp_path / "source")

    monkeypatch.setenv("TOTALORDER_CACHE", str(cache_dir()))
    monkeypatch.setenv("PATH", f"{python.bin}{os.pathsep}{os.environ['PATH']}")
    monkeypatch.delenv("PYTHONPATH", raising=False)
    monkeypatch.chdir(tmp_path)
    flags = ("--topics", ",".join(domain.topics), "--checkpoint-dir", "state", *domain.flags, *QUICK)
    with Job(python.bin / "totalorder", "sequence", *flags) as job:
        domain.pass_events(job)
        assert sum("executors read more slowly" in line for line in job.lines) == 1

        domain.publish(20_000)
        log = python.run("python", "-c", READ, domain.name, domain.servers, str(domain.sent), *domain.topics)
    assert log.count("the decoder is not compiled") == 1
