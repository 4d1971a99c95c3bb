"""Test tiers, and one real broker per worker, started when the first test needs it."""

import gc
import os
import signal
import subprocess
import sys
import threading
from collections.abc import Callable, Generator, Iterator

import command_cache
import pytest
import skips
from hypothesis import settings
from kafka import KafkaAdminClient
from kafka.errors import InvalidReplicationFactorError, TopicAlreadyExistsError
from tiers import markers_of, other_cases, share_of
from waiting import wait_until

from totalorder.common import wait_notice
from totalorder.kafka.kafka_python import clients as kafka_clients
from totalorder.local.broker import LocalBroker
from totalorder.sequencer.wire import invariants

NewTopic = Callable[..., str]

# No deadline, because machines are noisy. A failing example prints a blob that reproduces it.
settings.register_profile("totalorder", deadline=None, print_blob=True)
settings.load_profile("totalorder")


_WALKS_EVERY = 7
"""The expensive invariants are checked at every seventh opportunity (sequencer/wire/invariants.py)."""
_EARLIER_CLIENTS = pytest.StashKey[set[threading.Thread]]()
_SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--share", type=int, metavar="NUMBER", help="run this share of the slow cases and long tests")


def pytest_configure(config: pytest.Config) -> None:
    """Register the check of skips, cache the command line, and restore Ctrl-C.

    A shell starts background jobs with SIGINT ignored, and child processes would inherit that.
    """
    config.pluginmanager.register(skips)
    command_cache.install()
    config.addinivalue_line("markers", "share: a long test that --share has chosen")
    gc.set_threshold(10_000)  # The simulations create many objects that live long.
    if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
        signal.signal(signal.SIGINT, signal.default_int_handler)


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Generator[None, object, object]:
    """Pause garbage collection while the tests are imported, which creates little garbage."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.enable()


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Mark the tiers before `-m` selects tests. Files with Spark go first, so that none runs alone at the end."""
    for item in items:
        for name in markers_of(item):
            item.add_marker(name)
    on_spark = {item.path for item in items if item.get_closest_marker("spark")}
    items.sort(key=lambda item: item.path not in on_spark)

    if (number := config.getoption("share")) is not None:
        for item in share_of(items, number):
            item.add_marker("share")
        for item in other_cases(items, number):
            item.add_marker("long")


@pytest.hookimpl(trylast=True)
def pytest_runtest_logreport(report: pytest.TestReport) -> None:
    """Name a failure at once, because a run that is stopped prints no summary."""
    if report.failed and "PYTEST_XDIST_WORKER" not in os.environ:
        os.write(2, f"\nfailed: {report.nodeid}\n{report.longreprtext[-1_000:]}\n".encode())


def pytest_collection_finish() -> None:
    """Keep the modules and the collected tests out of garbage collections, which would pause a test for 0.4 s."""
    gc.collect()
    gc.freeze()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol() -> Generator[None, object, object]:
    """Restore signal handlers after each test. Commands install their own, and later forks would inherit them."""
    former = {number: signal.getsignal(number) for number in _SIGNALS}
    try:
        return (yield)
    finally:
        for number, handler in former.items():
            signal.signal(number, handler)


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item: pytest.Item) -> None:
    """Note the threads of the kafka-python clients that earlier tests have left open."""
    item.stash[_EARLIER_CLIENTS] = {thread for thread in threading.enumerate() if thread.name.startswith("kafka-")}


@pytest.fixture
def caplog(caplog: pytest.LogCaptureFixture, request: pytest.FixtureRequest) -> Iterator[pytest.LogCaptureFixture]:
    """Leave out what those clients log. One whose broker has stopped keeps logging errors."""
    earlier = request.node.stash[_EARLIER_CLIENTS]
    with caplog.filtering(lambda _: threading.current_thread() not in earlier):
        yield caplog


@pytest.fixture(scope="session", autouse=True)
def _whole_states() -> Iterator[None]:
    """Enable the expensive invariant checks in the test process."""
    with invariants.checking(_WALKS_EVERY):
        yield


@pytest.fixture
def no_wait_notices(monkeypatch: pytest.MonkeyPatch) -> None:
    """For tests that compare all of stderr. On a busy machine, a command would add a notice that it is waiting."""
    monkeypatch.setattr(wait_notice, "LONG_S", 3_600.0)


@pytest.fixture
def without_confluent(monkeypatch: pytest.MonkeyPatch, tmp_path_factory: pytest.TempPathFactory) -> None:
    """Hide confluent-kafka from the processes that a test starts, including Spark's workers."""
    folder = tmp_path_factory.mktemp("without-confluent")
    (folder / "sitecustomize.py").write_text("import sys\nsys.modules['confluent_kafka'] = None\n")
    monkeypatch.setenv("PYTHONPATH", str(folder), prepend=os.pathsep)
    tried = subprocess.run([sys.executable, "-c", "import confluent_kafka"], capture_output=True, check=False)
    assert b"ModuleNotFoundError" in tried.stderr


@pytest.fixture(scope="session")
def broker() -> Iterator[LocalBroker]:
    """A running broker. Shared by all tests: leave it running, and use topics and domains of your own names."""
    with LocalBroker() as running:
        yield running


@pytest.fixture(scope="session")
def kafka_admin(broker: LocalBroker) -> Iterator[KafkaAdminClient]:
    """An admin client of the shared broker."""
    with kafka_clients.admin(broker.bootstrap_servers) as admin:
        yield admin


@pytest.fixture(scope="session")
def _unique() -> Iterator[int]:
    return iter(range(1_000_000))


@pytest.fixture
def unique_name(_unique: Iterator[int]) -> Callable[[str], str]:
    """`unique_name("orders")` -> `orders-7`: a name that no other test of this run has."""
    return lambda stem: f"{stem}-{next(_unique)}"


def _is_made(admin: KafkaAdminClient, name: str, partitions: int, configs: dict[str, str]) -> bool:
    """Create a topic. Return False if the broker is fenced at the moment, as after a stall of the machine."""
    try:
        admin.create_topics({name: {"num_partitions": partitions, "configs": configs}})
    except InvalidReplicationFactorError:
        return False
    except TopicAlreadyExistsError:  # The name is unique, so the client has repeated a request that took effect.
        pass
    return True


@pytest.fixture
def new_topic(kafka_admin: KafkaAdminClient, unique_name: Callable[[str], str]) -> NewTopic:
    """`new_topic("orders", partitions=2, **configs)` makes a topic of its own on the shared broker; returns its name.

    `configs` are the topic's settings with _ for the dots: `cleanup_policy="compact"`.
    """

    def make(stem: str = "topic", *, partitions: int = 1, **configs: str) -> str:
        name = unique_name(stem)
        settings = {key.replace("_", "."): value for key, value in configs.items()}
        wait_until(lambda: _is_made(kafka_admin, name, partitions, settings), f"topic {name} is made")
        kafka_admin.wait_for_topics([name], timeout_ms=60_000)
        return name

    return make
