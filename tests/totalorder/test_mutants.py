"""The mutants in tests/mutants still match their source files. `make mutants` runs them."""

import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.slow

SCRIPT = Path(__file__).resolve().parents[2] / "scripts" / "mutants.py"


def check(script: Path) -> subprocess.CompletedProcess[str]:
    return subprocess.run([sys.executable, script, "--check"], capture_output=True, text=True, timeout=120, check=False)


def tried(script: Path, *flags: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [sys.executable, script, "--jobs", "2", *flags], capture_output=True, text=True, timeout=250, check=False
    )


def test_each_mutant_matches_its_source() -> None:
    """If this fails, the source has changed, so update the mutant in tests/mutants."""
    checked = check(SCRIPT)
    assert checked.returncode == 0, checked.stderr
    assert checked.stdout.endswith(" mutants match their sources\n")


@pytest.mark.parametrize(
    ("fault", "source", "why"),
    [
        ('old = "a = 1"\nnew = "a = 2"', "b = 1\n", "the text to replace occurs 0 times"),
        ('old = "a = 1"\nnew = "a = 2"', "a = 1\na = 1\n", "the text to replace occurs 2 times"),
        ('old = "a = 1"\nnew = "a = ("', "a = 1\n", "is not valid Python"),
        ('old = "a = 1"\nnew = "a = (1)"', "a = 1\n", "changes nothing"),
        ('old = "a = 1"\nnew = "a = 2"\nwhy = "x"', "a = 1\n", "unknown fields: why"),
        (
            'old = "a = 1"\nnew = "a = 2"\n[[mutants]]\nname = "n"\nold = "a"\nnew = "b"',
            "a = 1\n",
            "duplicate mutant names: list/n",
        ),
    ],
)
def test_invalid_mutant_is_reported(tmp_path: Path, fault: str, source: str, why: str) -> None:
    script = tmp_path / "scripts" / "mutants.py"
    lists = tmp_path / "tests" / "mutants"
    script.parent.mkdir()
    lists.mkdir(parents=True)
    script.write_text(SCRIPT.read_text(encoding="utf-8"), encoding="utf-8")
    (tmp_path / "room.py").write_text(source, encoding="utf-8")
    (lists / "list.toml").write_text(f'file = "room.py"\nstages = [["tests"]]\n[[mutants]]\nname = "n"\n{fault}\n')
    checked = check(script)
    assert checked.returncode == 2
    assert why in checked.stderr
    assert "Traceback" not in checked.stderr


@pytest.mark.long
def test_surviving_mutant_is_reported(tmp_path: Path) -> None:
    """Runs the whole tool on a two-file tree, with one killed, one surviving and one equivalent mutant."""
    script, lists, room = tmp_path / "scripts" / "mutants.py", tmp_path / "tests" / "mutants", tmp_path / "sequencer"
    for folder in (script.parent, lists, room):
        folder.mkdir(parents=True)
    script.write_text(SCRIPT.read_text(encoding="utf-8"), encoding="utf-8")
    (script.parent / "link_tree.py").write_text(
        "from pathlib import Path\nroot = Path(__file__).parents[1] / 'build' / 'typing'\nroot.mkdir(parents=True)\n"
        "(root / 'totalorder').symlink_to(Path(__file__).parents[1])\n"
    )
    for package in (tmp_path, room):
        (package / "__init__.py").write_text("")
    (room / "engine.py").write_text(
        "def double(x):\n    y = x + 0\n    return y + y\n\ndef half(x):\n    return x / 2\n"
    )
    (tmp_path / "tests" / "test_it.py").write_text(
        "from totalorder.sequencer.engine import double\n\ndef test_it():\n    assert double(2) == 4\n"
    )
    (lists / "engine.toml").write_text(
        'file = "sequencer/engine.py"\nstages = [["tests/test_it.py"]]\n'
        '[[mutants]]\nname = "found"\nold = "return y + y"\nnew = "return y"\n'
        '[[mutants]]\nname = "missed"\nold = "x / 2"\nnew = "x / 3"\n'
        '[[mutants]]\nname = "none"\nold = "x + 0"\nnew = "x - 0"\nequivalent = "zero"\n'
    )
    ran = tried(script)
    assert ran.returncode == 1, ran.stdout + ran.stderr
    assert "engine/found: killed by tests/test_it.py::test_it" in ran.stdout
    assert "engine/missed: SURVIVED" in ran.stdout
    assert "engine/none: equivalent: zero" in ran.stdout
    assert "3 mutants: 1 killed, 1 equivalent, 1 unexpected\n  engine/missed: SURVIVED\n" in ran.stdout

    guarantee = '[[mutants]]\nfile = "sequencer/engine.py"\ntest = "tests/test_it.py"\nold = "y + y"\n'
    (lists / "guarantees.toml").write_text(
        f'{guarantee}name = "wrong"\nnew = "y"\nfailure = "== 4"\n'
        f'{guarantee}name = "broken"\nnew = "z"\nfailure = "== 4"\n'
    )
    ran = tried(script, "--guarantees")
    assert ran.returncode == 1, ran.stdout + ran.stderr
    assert "2 mutants: 1 killed, 0 equivalent, 1 unexpected\n  guarantees/broken: FAILED WITHOUT '== 4'" in ran.stdout

    (tmp_path / "tests" / "test_it.py").write_text("def test_it():\n    assert False\n")
    ran = tried(script)
    assert ran.returncode == 2, ran.stdout + ran.stderr
    assert "a test fails without a mutant: tests/test_it.py::test_it" in ran.stderr
    assert "killed by" not in ran.stdout
