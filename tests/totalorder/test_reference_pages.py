"""The generated pages in docs/reference/ match the code."""

import inspect
import re
import runpy
import shutil
import subprocess
import sys
from itertools import chain
from pathlib import Path

import pytest

from totalorder import Subscriber

ROOT = Path(__file__).resolve().parents[2]


def check(*arguments):
    command = [sys.executable, str(ROOT / "scripts/reference.py"), "--check", *arguments]
    return subprocess.run(command, capture_output=True, text=True, timeout=120, check=False)


@pytest.mark.slow
def test_the_generated_pages_are_current():
    checked = check()
    assert checked.returncode == 0, checked.stderr


@pytest.mark.long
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


def test_every_argument_of_subscriber_is_in_one_short_group_in_the_order_of_the_signature():
    render = runpy.run_path(str(ROOT / "scripts/reference_markdown.py"))["docstring"]
    sections = re.findall(r"^\*\*Args.*\n\n((?:- .*\n)+)", render(inspect.getdoc(Subscriber)), re.M)
    groups = [re.findall(r"^- `(\w+)`", section, re.M) for section in sections]
    assert groups[0] == ["topics", "id", "domain", "bootstrap_servers", "live", "initial", "positions"]
    assert max(map(len, groups)) <= 8
    for_tests = ["transport", "live_transport", "clock", "wall_clock", "nonce"]
    assert [*chain(*groups), *for_tests] == list(inspect.signature(Subscriber.__init__).parameters)[1:]
