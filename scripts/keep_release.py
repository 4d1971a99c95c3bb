"""Save what a release wrote and offered in tests/fixtures/releases, by running that release's own code.

    python scripts/keep_release.py 0.2.0 COMMIT

It saves a stopped domain (`domain.tar.xz`) and the examples of the README (`examples.json`). These files represent
what users have, so existing ones are never replaced.
"""

import argparse
import fnmatch
import json
import lzma
import os
import re
import shlex
import subprocess
import sys
import tarfile
import tempfile
import tomllib
from collections.abc import Mapping
from pathlib import Path

from totalorder.config import make_settings
from totalorder.local.jars import cache_dir
from totalorder.sinks.session import end_session, start_delta_session
from totalorder.upgrade.checkpoint import Checkpoint

ROOT = Path(__file__).resolve().parents[1]
RELEASES = ROOT / "tests" / "fixtures" / "releases"
_LEFT_OUT = (
    *("broker.log*", "server.properties", "in-use.lock", "lock"),  # machine-specific, and recreated at each start
    ".*.crc",  # Hadoop checksums, which are optional for reading
)


def export(commit: str, folder: Path) -> dict[str, str]:
    """Unpack a commit as an importable package, and return the environment in which Python uses it."""
    tree, site = folder / "tree", folder / "site"
    tree.mkdir()
    site.mkdir()
    packed = subprocess.run(["git", "archive", commit], cwd=ROOT, check=True, capture_output=True).stdout
    subprocess.run(["tar", "x", "-C", tree], input=packed, check=True)
    folders = tomllib.loads((tree / "pyproject.toml").read_text(encoding="utf-8"))["tool"]["setuptools"]["package-dir"]
    for package, source in sorted(folders.items()):
        (tree / source).rename(site / package.replace(".", "/"))
    return {**os.environ, "PYTHONPATH": str(site), "TOTALORDER_CACHE": str(cache_dir())}


def keep_domain(target: Path, folder: Path, environment: Mapping[str, str]) -> None:
    """Run the scenarios and archive their directory."""
    for name in ("scenario.py", "wide.py", "live.py", "services.py", "regions.py"):
        scenario = ROOT / "tests" / "support" / "releases" / name
        subprocess.run([sys.executable, scenario, folder / "domain"], cwd=folder, env=environment, check=True)
    with tarfile.open(target, "w:xz", preset=9) as packed:
        packed.add(folder / "domain", ".", filter=_without_owner)


def _without_owner(entry: tarfile.TarInfo) -> tarfile.TarInfo | None:
    if any(fnmatch.fnmatchcase(Path(entry.name).name, pattern) for pattern in _LEFT_OUT):
        return None
    entry.uid, entry.gid, entry.uname, entry.gname = 0, 0, "", ""
    return entry


def keep_state(target: Path, folder: Path, _: Mapping[str, str]) -> None:
    """Save the values in Spark's state store after each batch, so that tests can use them without Spark."""
    with tarfile.open(target.with_name("domain.tar.xz")) as packed:
        packed.extractall(folder / "state")  # noqa: S202
    location = folder / "state" / "checkpoint"
    settings = make_settings(topic_pattern=".*", checkpoint_dir=str(location))
    spark = start_delta_session("keep_release")
    try:
        checkpoint = Checkpoint(str(location), lambda: spark)
        batches = sorted(int(path.name) for path in (location / "query" / "commits").glob("[0-9]*"))
        values = {batch: checkpoint.state_values(settings, batch) for batch in batches}
    finally:
        end_session(spark)
    target.write_bytes(lzma.compress(json.dumps(values, default=bytes.hex).encode()))


def keep_examples(target: Path, folder: Path, _: Mapping[str, str]) -> None:
    """Save the README's programs and `totalorder` commands."""
    text = (folder / "tree" / "README.md").read_text(encoding="utf-8")
    shell = "".join(re.findall(r"```sh\n(.*?)```", text, re.DOTALL))
    lines = re.findall(r"^ *(?:echo .* \| )?(totalorder [a-z]+ .*)$", shell, re.MULTILINE)
    examples = {
        "programs": re.findall(r"```python\n(.*?)```", text, re.DOTALL),
        "commands": [shlex.split(line, comments=True) for line in lines],
    }
    target.write_text(json.dumps(examples, indent=1) + "\n", encoding="utf-8")


def main() -> None:
    parser = argparse.ArgumentParser(description="Save a release's domain and examples as fixtures.")
    parser.add_argument("version", help="the release's package version")
    parser.add_argument("commit", help="the release's commit")
    parser.add_argument("--state", action="store_true", help="also save the state, for tests of its conversion")
    arguments = parser.parse_args()
    fixture = RELEASES / f"{arguments.version}-{arguments.commit}"
    fixture.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(prefix="totalorder-release-") as name:
        environment = export(arguments.commit, Path(name))
        files = {"domain.tar.xz": keep_domain, "examples.json": keep_examples}
        if arguments.state:
            files["state.json.xz"] = keep_state
        for file, keep in files.items():
            if not (fixture / file).exists():
                keep(fixture / file, Path(name), environment)
                print(f"saved {fixture / file}")


if __name__ == "__main__":
    main()
