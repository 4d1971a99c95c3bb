"""The rules that add to the tier which a test declares with its markers, and the share of the tests that CI runs.

- A test that needs Java is slow, unless it is marked `fast`.
- An integration test with `client="confluent"` is long, unless it is marked `both_clients`.
- Three in four values of a `seed` parameter are slow, and long too if they are below 25.
"""

from collections import defaultdict

import pytest

_SEED_SHARE, _COUNTED_SEEDS = 4, 25
"""CI runs one in four values of a `seed` parameter below 25. It runs all higher ones, which may be regressions."""
SHARES = 100
CASE_SHARES = 3
_END_TO_END = ("tests/integration/", "tests/deployment/", "tests/totalorder/upgrade/")
_DEFAULT_TIMEOUT_S = 300
"""The `timeout` of pyproject.toml."""


def markers_of(item: pytest.Item) -> list[str]:
    """Return the markers that a test gets by these rules."""
    parameters = _parameters(item)
    has_broker = "broker" in item.fixturenames
    needs_java = has_broker or item.get_closest_marker("broker") or item.get_closest_marker("spark")
    is_second_client = parameters.get("client") == "confluent" and item.nodeid.startswith("tests/integration/")
    seed = parameters.get("seed")
    is_extra_seed = isinstance(seed, int) and seed % _SEED_SHARE != 0
    is_repeat = is_second_client and not item.get_closest_marker("both_clients")
    rules = {
        "broker": has_broker,
        "slow": is_extra_seed or (needs_java and not item.get_closest_marker("fast")),
        "long": is_repeat or (is_extra_seed and seed < _COUNTED_SEEDS),
    }
    return [name for name, applies in rules.items() if applies]


def share_of(items: list[pytest.Item], number: int) -> list[pytest.Item]:
    """Return one of the shares of the long tier. They get its tests in turn, so that they take a similar time."""
    tier = [item for item in items if item.get_closest_marker("long") and not _may_be_very_long(item)]
    return tier[number % SHARES :: SHARES]


def other_cases(items: list[pytest.Item], number: int) -> list[pytest.Item]:
    """Return the slow cases that a share leaves to others. It keeps at least one case of each test.

    It keeps all cases of end-to-end tests, each of which may be a main path, and all seeds, which may be regressions.
    """
    tests: dict[str, list[pytest.Item]] = defaultdict(list)
    for item in items:
        is_slow = item.get_closest_marker("slow") and not item.get_closest_marker("long")
        if is_slow and not item.nodeid.startswith(_END_TO_END) and "seed" not in _parameters(item):
            tests[item.nodeid.partition("[")[0]].append(item)
    return [
        case
        for cases in tests.values()
        for at, case in enumerate(cases)
        if (at - number) % min(CASE_SHARES, len(cases))
    ]


def _parameters(item: pytest.Item) -> dict[str, object]:
    return item.callspec.params if hasattr(item, "callspec") else {}


def _may_be_very_long(item: pytest.Item) -> bool:
    """Whether a test uses Spark or raises its timeout. Such a test can take ten minutes, so it is in no share."""
    timeout = item.get_closest_marker("timeout")
    return bool(item.get_closest_marker("spark") or (timeout and timeout.args[0] > _DEFAULT_TIMEOUT_S))
