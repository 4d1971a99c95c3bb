"""The generated pages in docs/reference/ match the code."""

import runpy
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]


def check(*arguments):
    command = [sys.executable, str(ROOT / "scripts/reference.py"), "--check", *arguments]
    return subprocess.run(command, capture_output=True, text=True, timeout=120, check=False)


@pytest.mark.slow
def test_the_generated_pages_are_current():
    checked = check()
    assert checked.returncode == 0, checked.stderr


@pytest.mark.slow
def test_the_check_names_changed_and_missing_pages(tmp_path):
    pages = shutil.copytree(ROOT / "docs/reference", tmp_path / "reference")
    (pages / "cli.md").write_text("# Commands\n")
    (pages / "settings.md").unlink()
    checked = check("--out", str(pages))
    assert checked.returncode == 1
    assert "cli.md, settings.md" in checked.stderr
    assert not (pages / "settings.md").exists()


def test_docstring_sections_become_lists():
    render = runpy.run_path(str(ROOT / "scripts/reference_markdown.py"))["docstring"]
    docstring = """Read <domain>.stamps, not `<domain>.cuts`.

Args:
    timeout_s: How long to wait.
        Default: no wait.
    *topics: The topics.

Returns:
    The next event,
    or None.

Raises:
    Fenced: Another process took over.

Example:
    if a < b:
        poll()"""
    expected = """Read &lt;domain>.stamps, not `<domain>.cuts`.

**Args**

- `timeout_s`: How long to wait. Default: no wait.
- `*topics`: The topics.

**Returns**

- The next event, or None.

**Raises**

- `Fenced`: Another process took over.

**Example**

```python
if a < b:
    poll()
```"""
    assert render(docstring).rstrip() == expected
