"""Prints the tests of what has changed since a commit, for `make precommit`. Uncommitted and new files count.

The tests mirror the source tree, so a changed file selects the tests of its own package. Those of the packages that
import it are left to `make test`.
"""

import re
import subprocess
import sys
from collections.abc import Iterable
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
_ALWAYS = ("cited_tests", "doc_examples", "mutants", "reference_pages", "surface")
"""These compare the source with the manual, the mutants and the recorded API, so any change can break them."""


def tests_of(changed: Iterable[str]) -> list[str]:
    """Return the files and directories to test, given paths relative to the repository."""
    found = {ROOT / f"tests/totalorder/test_{name}.py" for name in _ALWAYS}
    for name in changed:
        found.update(_tests_of_file(Path(name)))
    outermost = [path for path in found if path.exists() and found.isdisjoint(path.parents)]
    return sorted(path.relative_to(ROOT).as_posix() for path in outermost)


def _tests_of_file(path: Path) -> Iterable[Path]:
    tests = ROOT / "tests"
    if path.is_relative_to("tests/support"):
        module = re.escape(".".join(path.relative_to("tests/support").with_suffix("").parts))
        imports = re.compile(rf"^(from|import) {module}\b", re.MULTILINE)
        return [test for test in tests.rglob("test_*.py") if imports.search(test.read_text(encoding="utf-8"))]
    if path.is_relative_to("tests"):
        if path.name == "conftest.py":
            return [ROOT / path.parent]
        return [ROOT / path] if path.match("test_*.py") else []
    if path.parent == Path("totalorder"):
        return (tests / "totalorder").glob("test_*.py")

    mirrors = [tests / package for package in path.parents[:-1] if (tests / package).is_dir()]
    return mirrors[:1]


def _git(*arguments: str) -> list[str]:
    done = subprocess.run(["git", *arguments], cwd=ROOT, stdout=subprocess.PIPE, text=True, check=False)
    if done.returncode:
        sys.exit("Cannot list the changed files. Run this in a clone, and give BASE a commit.")
    return done.stdout.splitlines()


def main() -> None:
    changed = [*_git("diff", "--name-only", sys.argv[1], "--"), *_git("ls-files", "--others", "--exclude-standard")]
    print(*tests_of(changed))


if __name__ == "__main__":
    main()
