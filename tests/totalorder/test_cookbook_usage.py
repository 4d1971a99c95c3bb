"""The scripts in docs/cookbook print their usage. tests/integration/test_cookbook.py tests their behaviour."""

import runpy
from pathlib import Path

import pytest

COOKBOOK = Path(__file__).parents[2] / "docs/cookbook"
WITHOUT_ARGUMENTS = {"bank.py", "test_bank.py", "reservations.py", "test_reservations.py"}
SCRIPTS = sorted({path.name for path in COOKBOOK.glob("*.py")} - WITHOUT_ARGUMENTS)


@pytest.mark.parametrize("script", SCRIPTS)
def test_wrong_number_of_arguments_prints_the_usage(
    script: str, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.syspath_prepend(COOKBOOK)
    monkeypatch.setattr("sys.argv", [script])
    with pytest.raises(SystemExit) as done:
        runpy.run_path(str(COOKBOOK / script), run_name="__main__")
    assert done.value.code == 2
    usage, error = capsys.readouterr().err.splitlines()
    assert usage.startswith(f"usage: {script} [-h] ")
    assert error.endswith("tables" if script == "audit_tables.py" else "servers")
