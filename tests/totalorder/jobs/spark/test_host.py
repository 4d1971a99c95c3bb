"""Tests the checks and settings for unusual machines, users and locations. tests/deployment runs the job in them."""

import os
import pwd
import tempfile
from pathlib import Path
from types import SimpleNamespace

import pytest

from totalorder.config import make_settings
from totalorder.errors import EnvironmentProblem, SettingsError
from totalorder.jobs.spark import host
from totalorder.jobs.spark.session import prepare, static_conf
from totalorder.local import jars

CLUSTER = "spark://127.0.0.1:1"


@pytest.fixture(autouse=True)
def own_environment(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "environ", {"PATH": os.defpath})


def conf(master: str = "local[2]", spark: dict[str, str] = {}) -> dict[str, str]:  # noqa: B006
    return static_conf(make_settings(topics=("a",), checkpoint_dir="x", master=master, spark=spark))


@pytest.mark.parametrize(("master", "spark"), [(CLUSTER, {}), ("yarn", {}), ("local[2]", {"spark.master": CLUSTER})])
def test_a_local_directory_is_refused_with_a_cluster_master(master: str, spark: dict[str, str]) -> None:
    with pytest.raises(SettingsError, match=r"^Local directory with a cluster master: tables is /a/b.*file:///a/b"):
        prepare(master, spark, tables="/a/b")


@pytest.mark.parametrize(
    ("master", "location"), [("local-cluster[2,1,1024]", "/a"), (CLUSTER, "file:///a"), (CLUSTER, "hdfs:///a")]
)
def test_a_location_that_all_nodes_share_is_accepted(master: str, location: str) -> None:
    prepare(master, checkpoint_dir=location)
    assert os.environ["SPARK_HOME"] == str(jars.spark_home())


def test_a_uri_with_one_slash_is_not_taken_for_a_directory() -> None:
    with pytest.raises(SettingsError, match=r"^Invalid checkpoint_dir: hdfs:/shop .*hdfs:///shop"):
        prepare("local[2]", checkpoint_dir="hdfs:/shop")


def test_sockets_get_a_short_path(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    deep = tmp_path / ("x" * 60)
    deep.mkdir()
    monkeypatch.setattr(tempfile, "tempdir", str(deep))
    assert conf()[host.SOCKET_DIR] == conf(CLUSTER)[host.SOCKET_DIR] == "/tmp"
    assert f"-Djava.io.tmpdir={deep}" in conf()["spark.driver.extraJavaOptions"].split()
    with pytest.raises(SettingsError, match="too long for a Unix socket"):
        prepare("local[2]", {host.SOCKET_DIR: str(deep)})
    monkeypatch.setattr(host, "_SHORT_DIRS", ("/nonexistent",))
    assert conf()[host.UNIX_SOCKETS] == "false"


@pytest.mark.parametrize(("master", "name"), [("local[2]", "spark.driver.extraClassPath"), (CLUSTER, "spark.jars")])
def test_jars_of_the_user_are_added_to_the_jobs(master: str, name: str) -> None:
    both = conf(master, {name: "/my.jar"})[name]
    assert both.startswith(conf(master)[name])
    assert both.endswith("/my.jar")


def test_a_deleted_working_directory_is_named(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    tmp_path.rmdir()
    with pytest.raises(EnvironmentProblem, match="working directory no longer exists"):
        prepare("local[2]")


def test_a_path_without_bash_is_named(tmp_path: Path) -> None:
    os.environ["PATH"] = str(tmp_path)
    with pytest.raises(EnvironmentProblem, match="needs bash and dirname, which PATH does not have"):
        prepare("local[2]")


def test_a_temporary_directory_with_noexec_is_named(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "statvfs", lambda _: SimpleNamespace(f_flag=os.ST_NOEXEC))
    with pytest.raises(EnvironmentProblem, match="mounted with noexec"):
        prepare("local[2]")
    prepare("local[2]", {"spark.driver.extraJavaOptions": "-Djava.io.tmpdir=/elsewhere"})


def test_a_user_without_a_name_or_a_home_gets_both(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pwd, "getpwuid", {}.__getitem__)
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    home, name = tmp_path / f"totalorder-cache-{os.getuid()}", f"uid{os.getuid()}"
    assert jars.user_cache() == home
    assert host.java_options()[1:] == [f"-Duser.name={name}", f"-Duser.home={home}"]
    assert host.variables() == {"SPARK_USER": name}
    home.chmod(0o777)
    with pytest.raises(EnvironmentProblem, match="other users can change"):
        jars.user_cache()
