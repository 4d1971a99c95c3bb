"""`totalorder demo --cdc` from start to end."""

import json
import subprocess
import sys

import pytest


@pytest.mark.long
@pytest.mark.spark
@pytest.mark.timeout(1800)
def test_only_the_plain_consumer_violates_foreign_keys():
    command = [sys.executable, "-m", "totalorder.cli", "demo", "--cdc", "--quick", "--json"]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    verdict = json.loads(done.stdout)
    assert verdict["violations"]["plain"] == verdict["differing"]["plain"] > 0
    assert verdict["differing"]["ordered"] == 0
