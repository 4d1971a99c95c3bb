"""The job continues the domains of 0.12.0, with one shard and with four. `releases.sharded` describes them."""

import json
import tarfile
from itertools import pairwise
from pathlib import Path

import pytest
from builders.engine_input import same_rows
from harness.spark_job import by_engine, read_log
from harness.spark_shared import shared_session
from releases.scenario import take
from releases.sharded import CASES, MORE, publish, subscriber

import totalorder as to
from totalorder.config import make_settings
from totalorder.jobs.storage.files import LocalStore
from totalorder.streaming.checkpoint import runs
from totalorder.streaming.checkpoint.directory import RECORD, read_record
from totalorder.streaming.driver.old_shards import copy_or_convert
from totalorder.streaming.runner import Sequencer

pytestmark = pytest.mark.timeout(900)
ARCHIVE = Path(__file__).resolve().parents[2] / "fixtures" / "sharded" / "0.12.0-d460d2e2.tar.xz"


def unpack(root):
    with tarfile.open(ARCHIVE) as packed:
        packed.extractall(root)


def settings_of(name, location, servers="localhost:9092"):
    given = {"topics": (name,), "topic_by": "key", "keyframe_every": 4, "checkpoint_dir": str(location)}
    return make_settings(domain=name, bootstrap_servers=servers, **given)


@pytest.fixture(scope="module")
def stored(tmp_path_factory):
    unpack(root := tmp_path_factory.mktemp("sharded"))
    with to.LocalBroker(data_dir=root / "broker") as broker:
        yield root, broker.bootstrap_servers


@pytest.mark.long
@pytest.mark.spark
@pytest.mark.broker
@pytest.mark.parametrize("name", CASES)
def test_the_domain_continues_with_the_stamps_of_one_task(name, stored):
    (root, servers), case = stored, CASES[name]
    settings = settings_of(name, (root / name).as_uri() if name == "four" else root / name, servers)
    old = read_log(settings).stamped
    count, delivered = case.stamped + (0 if case.written is None else MORE), []

    for _ in range(2):  # The second start uses the converted checkpoint.
        with Sequencer(settings, spark=shared_session()), subscriber(servers, name) as everything:
            publish(servers, name, range(count, count + MORE))
            count += MORE
            delivered += take(everything, count - len(delivered))
            everything.ack(delivered[-1])
    assert sorted(int(event.value) for event in delivered) == list(range(count))

    log = read_log(settings)
    batches = log.batches()
    assert list(batches) == list(range(1, len(batches) + 1))
    for one, other in pairwise(batches.values()):
        assert [one[at].digest for at in range(4)] == [other[at].previous_digest for at in range(4)]
    last_old = max((one.batch for one in old), default=0)
    assert {(one.batch > last_old, one.version) for one in log.stamped} <= {(False, 4), (True, 5)}

    record = read_record(runs.current(LocalStore(root / name)), name)
    assert (record.old_shards, record.incarnation, record.operator) == (1, 1 + case.is_recovered, case.operator)
    _, expected = by_engine(settings, record, log)
    assert len(expected) == 4 * len(batches)
    assert all(same_rows(one, batches[one.batch][one.partition]) for one in expected)


class Killed(BaseException):
    pass


class DyingStore(LocalStore):
    """Raises Killed in place of a write, once it has made `writes`."""

    def __init__(self, root, writes):
        super().__init__(root)
        self._left = writes

    def write(self, name, text):
        if not self._left:
            raise Killed
        self._left -= 1
        super().write(name, text)


def convert(store, location):
    """Take over a recovered checkpoint that has not started, whose conversion needs no Spark."""
    settings = settings_of("four-recovered", location)
    return runs.take_over(store, lambda source, run: copy_or_convert(settings, pytest.fail, source, run))


def test_an_interrupted_conversion_leaves_the_old_checkpoint_in_use(tmp_path):
    unpack(tmp_path)
    location = tmp_path / "four-recovered"
    store, before = LocalStore(location), (location / RECORD).read_text()
    for writes in range(4):
        with pytest.raises(Killed):
            convert(DyingStore(location, writes), location)
        assert runs.current(store).read(RECORD) == before

    old, new = json.loads(before), json.loads(convert(store, location).read(RECORD))
    assert len(new["recovered"].pop("seeds")) == new["fixed"].pop("shards") == 1
    assert len(old["recovered"].pop("seeds")) == old["fixed"].pop("shards") == 4
    assert new == old


def test_a_checkpoint_that_lacks_a_shard_is_refused(tmp_path):
    unpack(tmp_path)
    location = tmp_path / "four-recovered"
    record = json.loads((location / RECORD).read_text())
    del record["recovered"]["seeds"][-1]
    (location / RECORD).write_text(json.dumps(record))
    with pytest.raises(to.StateError, match="it has the states of 3 of its 4 shards"):
        convert(LocalStore(location), location)
