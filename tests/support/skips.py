"""A pytest plugin: with STRICT_SKIPS=1, a skip fails unless a `may_skip` marker of its test names the reason."""

import os
from collections.abc import Generator

import pytest

Report = pytest.TestReport | pytest.CollectReport
_IS_STRICT = os.environ.get("STRICT_SKIPS") == "1"


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_makereport(item: pytest.Item) -> Generator[None, Report, Report]:
    """Check a skip by a test, its fixtures or its markers."""
    report = yield
    return _checked(report, [marker.args[0] for marker in item.iter_markers("may_skip")])


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_make_collect_report() -> Generator[None, Report, Report]:
    """A module that skips while it is imported has no tests that could declare it."""
    report = yield
    return _checked(report, [])


def _checked(report: Report, expected: list[str]) -> Report:
    if not _IS_STRICT or not report.skipped or hasattr(report, "wasxfail"):
        return report

    reason = report.longrepr[2].removeprefix("Skipped: ")
    if not any(text in reason for text in expected):
        report.outcome = "failed"
        report.longrepr = f"Unexpected skip: {reason}. Provide what the test needs, or mark it may_skip(text)"
    return report
