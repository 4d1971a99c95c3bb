"""The JVM options for class archives."""

import subprocess

from totalorder.local.class_archives import archive_options, archive_path
from totalorder.local.java import find_java


def test_java_starts_silently_with_an_unusable_archive(tmp_path, monkeypatch):
    monkeypatch.setenv("TOTALORDER_CACHE", str(tmp_path))
    assert archive_options("broker") == ()
    archive_path("broker").parent.mkdir()
    archive_path("broker").write_bytes(bytes(100_000))
    options = archive_options("broker")
    assert f"-XX:SharedArchiveFile={tmp_path}/classes/broker.jsa" in options
    done = subprocess.run([find_java().executable, *options, "-version"], capture_output=True, cwd=tmp_path)
    assert (done.returncode, done.stdout) == (0, b"")


def test_a_path_that_java_would_split_is_not_used(tmp_path, monkeypatch):
    monkeypatch.setenv("TOTALORDER_CACHE", str(tmp_path / "a:b"))
    archive_path("spark").parent.mkdir(parents=True)
    archive_path("spark").touch()
    assert archive_options("spark") == ()
