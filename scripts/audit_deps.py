"""Checks every package pinned in constraints.txt against PyPI's advisory database (`make audit-deps`).

pip-audit does not fail on a package that the database does not know, and package mirrors have no such database. This
script therefore reports every unchecked package and fails. pip-audit gets its own virtual environment in .cache/.
"""

import json
import subprocess
import sys
import venv
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
_PIP_AUDIT = "pip-audit==2.10.1"
_AUDIT_ARGUMENTS = (
    "--requirement",
    "constraints.txt",
    "--no-deps",
    "--disable-pip",
    "--progress-spinner",
    "off",
    "--format",
    "json",
)
_WAIT_S = 600


def installed() -> Path:
    """Returns the path of pip-audit, and installs it first if needed."""
    home = ROOT / ".cache" / _PIP_AUDIT.replace("==", "-")
    program = home / "bin" / "pip-audit"
    if not program.exists():
        venv.create(home, with_pip=True)
        subprocess.run([home / "bin" / "python", "-m", "pip", "install", "--quiet", _PIP_AUDIT], check=True)
    return program


def verdict(output: str) -> tuple[int, str]:
    """Returns the exit code and the report for pip-audit's JSON output."""
    try:
        packages = json.loads(output)["dependencies"]
    except ValueError, KeyError, TypeError:
        return 2, "audit-deps: the advisory database is unreachable, so nothing was audited"
    skipped = [package["name"] for package in packages if "skip_reason" in package]
    if len(skipped) == len(packages):
        return 2, "audit-deps: the configured package index has no advisory database, so nothing was audited"
    flaws = [
        f"{package['name']} {package['version']}: {flaw['id']}, fixed in {', '.join(flaw['fix_versions']) or 'none'}"
        for package in packages
        for flaw in package.get("vulns", ())
    ]
    unknown = [f"{name}: not known to the database, not audited" for name in skipped]
    asked = len(packages) - len(skipped)
    return int(bool(flaws or unknown)), "\n".join([*flaws, *unknown, f"audit-deps: checked {asked} packages"])


def main() -> int:
    """Returns 0 if all packages are clean, 1 if any is vulnerable or unchecked, and 2 if the audit could not run."""
    try:
        program = installed()
        done = subprocess.run(
            [program, *_AUDIT_ARGUMENTS], cwd=ROOT, capture_output=True, text=True, timeout=_WAIT_S, check=False
        )
    except (subprocess.SubprocessError, OSError) as error:
        print(f"audit-deps: {error}: nothing was audited", file=sys.stderr)
        return 2
    code, words = verdict(done.stdout)
    print(words, file=sys.stderr if code == 2 else sys.stdout)
    return code


if __name__ == "__main__":
    sys.exit(main())
