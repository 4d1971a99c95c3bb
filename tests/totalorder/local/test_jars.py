"""The jar cache returns only files that match the lock, and a full cache needs neither Java nor the network."""

import hashlib
import re
from dataclasses import replace
from pathlib import Path

import pytest

from totalorder.errors import EnvironmentProblem
from totalorder.local import jars
from totalorder.local.jars import Jar
from totalorder.local.java import JavaHome

CONTENT = b"a jar's bytes"
GOOD = Jar(organisation="org.example", name="good", version="1.0", size=13, sha256=hashlib.sha256(CONTENT).hexdigest())


@pytest.fixture
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The cache directory of the set "fastfs", whose fake lock lists one small file that is already cached."""
    monkeypatch.setenv("TOTALORDER_CACHE", str(tmp_path))
    monkeypatch.setattr(jars, "_read_lock", lambda _path: {"fastfs": (GOOD,)})
    monkeypatch.setattr(jars, "run_ivy", lambda *_args, **_kwargs: pytest.fail("nothing was missing"))
    folder = tmp_path / "jars" / "fastfs"
    folder.mkdir(parents=True)
    (folder / GOOD.file_name).write_bytes(CONTENT)
    return folder


def test_filled_cache_is_checked_and_used(folder: Path) -> None:
    assert jars.jar_paths("fastfs") == [folder / "good-1.0.jar"]
    assert jars._known_good(folder, [GOOD])


def test_second_use_does_not_hash_again(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    jars.jar_paths("fastfs")
    monkeypatch.setattr(jars, "sha256_of", lambda _path: pytest.fail("hashed again"))
    assert jars.jar_paths("fastfs") == [folder / "good-1.0.jar"]


@pytest.mark.parametrize("checked_before", [False, True])
def test_tampered_file_is_refused(folder: Path, checked_before: bool) -> None:
    if checked_before:
        jars.jar_paths("fastfs")
    (folder / GOOD.file_name).write_bytes(b"other bytes!!")
    assert not jars._known_good(folder, [GOOD])
    with pytest.raises(EnvironmentProblem, match=r"Checksum mismatch: .*good-1\.0\.jar differs from the lock"):
        jars.jar_paths("fastfs")


def test_changed_lock_makes_it_check_again(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    jars.jar_paths("fastfs")
    monkeypatch.setattr(jars, "_read_lock", lambda _path: {"fastfs": (replace(GOOD, sha256="0" * 64),)})
    with pytest.raises(EnvironmentProblem, match="expected 000"):
        jars.jar_paths("fastfs")


def test_fetched_file_with_other_content_never_gets_into_the_cache(
    folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (folder / GOOD.file_name).unlink()

    def fetch_something_else(_coordinates: object, into: Path, **_options: object) -> None:
        (into / GOOD.file_name).write_bytes(b"other bytes!!")

    monkeypatch.setattr(jars, "run_ivy", fetch_something_else)
    with pytest.raises(EnvironmentProblem, match=r"Checksum mismatch: .* differs from the lock"):
        jars.jar_paths("fastfs")
    assert not (folder / GOOD.file_name).exists()


def test_missing_file_is_fetched_alone(folder: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    asked = []
    present = replace(GOOD, name="present")
    (folder / present.file_name).write_bytes(CONTENT)
    (folder / GOOD.file_name).unlink()
    monkeypatch.setattr(jars, "_read_lock", lambda _path: {"fastfs": (GOOD, present)})

    def fetch(coordinates: list[tuple[str, str, str]], into: Path, **_options: object) -> None:
        asked.extend(coordinates)
        (into / GOOD.file_name).write_bytes(CONTENT)

    monkeypatch.setattr(jars, "run_ivy", fetch)
    assert jars.jar_paths("fastfs") == [folder / "good-1.0.jar", folder / "present-1.0.jar"]
    assert asked == [("org.example", "good", "1.0")]


def test_an_ivy_failure_includes_its_last_output(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    java = tmp_path / "java" / "bin" / "java"
    java.parent.mkdir(parents=True)
    java.write_text("#!/bin/sh\necho 'Server access error: no route'\nexit 1\n")
    java.chmod(0o755)
    monkeypatch.setattr(jars, "find_java", lambda _versions: JavaHome(path=tmp_path / "java", version=17))
    monkeypatch.setattr(jars, "_ivy_jar", lambda: tmp_path / "ivy.jar")
    with pytest.raises(EnvironmentProblem, match=r"no route(?s:.*)needs access to the public Maven"):
        jars.run_ivy([("org.example", "good", "1.0")], tmp_path / "into", home=tmp_path / "home")


def test_cache_of_a_checkout_lies_in_it(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("TOTALORDER_CACHE", raising=False)
    assert jars.cache_dir() == Path(__file__).resolve().parents[3] / ".cache"


def test_the_lock_is_well_formed_and_holds_no_second_version_of_what_pyspark_ships() -> None:
    pyspark = pytest.importorskip("pyspark")
    shipped = [path.stem for path in (Path(pyspark.__file__).parent / "jars").glob("*.jar")]
    for jar_set in jars.JAR_SETS:
        locked = jars.locked_jars(jar_set)
        assert len({jar.name for jar in locked}) == len(locked) > 0
        assert all(re.fullmatch(r"[0-9a-f]{64}", jar.sha256) and jar.size > 0 for jar in locked)
    for jar in jars.locked_jars("spark"):
        assert not [stem for stem in shipped if re.match(re.escape(jar.name) + r"-\d", stem)]


def test_a_cache_that_cannot_be_written_is_checked_and_used(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(jars, "is_writable", lambda _: False)
    (jar,) = jars.jar_paths("fastfs")
    assert set(folder.parent.rglob("*")) == {folder, jar}
    jar.write_bytes(b"another jar")
    with pytest.raises(EnvironmentProblem, match="Checksum mismatch"):
        jars.jar_paths("fastfs")
    jar.unlink()
    with pytest.raises(EnvironmentProblem, match=r"this user cannot write to it.*TOTALORDER_CACHE"):
        jars.jar_paths("fastfs")


@pytest.mark.parametrize(
    ("version", "jar_set"), [("4.2.1", "spark"), ("4.0.1", "spark-4.0"), ("4.1.1", "spark-4.1"), ("4.3.2", "spark-4.3")]
)
def test_the_jars_match_the_installed_spark(version: str, jar_set: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(jars, "pyspark_version", lambda: version)
    monkeypatch.setattr(jars, "_known_good", lambda *_: True)
    paths = jars.jar_paths("spark")
    assert {path.parent.name for path in paths} == {jar_set}
    assert any(path.name.startswith(f"delta-spark_{version[:3]}_") for path in paths)


def test_a_download_prints_one_line(
    folder: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    missing = [replace(GOOD, name=name) for name in "abc"]
    monkeypatch.setattr(jars, "_read_lock", lambda _path: {"fastfs": missing})

    def fetch(_coordinates: object, into: Path, *, on_line: jars.LineSink, **_options: object) -> None:
        for jar in missing:
            (into / jar.file_name).write_bytes(CONTENT)
            on_line(f"[SUCCESSFUL ] org.example#{jar.name};1.0!{jar.name}.jar (5ms)")

    monkeypatch.setattr(jars, "run_ivy", fetch)
    jars.jar_paths("fastfs")
    assert capsys.readouterr().err == "Fetching 3 jars (fastfs, 0 MB) ...\n"
