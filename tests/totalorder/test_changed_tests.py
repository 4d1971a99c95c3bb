"""`make precommit` selects the tests of the changed packages."""

import runpy
from pathlib import Path

import pytest

select = runpy.run_path(str(Path(__file__).parents[2] / "scripts/changed_tests.py"))["tests_of"]


@pytest.mark.parametrize(
    ("changed", "expected"),
    [
        (["docs/tutorial.md", "tests/totalorder/test_deleted.py", "tests/vectors/receipts.json"], []),
        (["totalorder/subscriber/handlers/scheduler.py"], ["tests/totalorder/subscriber/handlers"]),
        (
            ["totalorder/service/worker/ticker.py", "tests/totalorder/service/test_state.py"],
            ["tests/totalorder/service"],
        ),
        (["sequencer/engine.py", "sequencer/wire/cuts.py"], ["tests/sequencer"]),
        (["tests/sinks/test_writer.py"], ["tests/sinks/test_writer.py"]),
    ],
)
def test_a_change_selects_the_tests_of_its_package(changed, expected):
    always = select([])
    assert "tests/totalorder/test_surface.py" in always
    assert select(changed) == sorted([*always, *expected])


def test_a_change_of_the_support_code_selects_the_tests_that_import_it():
    selected = select(["tests/support/services/programs.py"])
    assert "tests/totalorder/service/test_equal_to_the_orm.py" in selected
    assert "tests/totalorder/service/test_lifecycle.py" not in selected
