"""Tests the locks under which processes commit to the Delta tables."""

import random
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from waiting import wait_until

from totalorder.jobs.storage.commit_lock import TICKETS, FileLock, NoLock, TicketLock, commit_lock


class Bucket:
    """An object store in memory, where each request takes a random time before and after its effect."""

    def __init__(self, seed: int = 0) -> None:
        self.objects: dict[str, str] = {}
        self._random = random.Random(seed)

    def _request(self, effect):
        time.sleep(self._random.random() / 1000)
        result = effect()
        time.sleep(self._random.random() / 1000)
        return result

    def read(self, name):
        return self._request(lambda: self.objects.get(name))

    def write(self, name, text):
        self._request(lambda: self.objects.update({name: text}))

    def remove(self, name):
        self._request(lambda: self.objects.pop(name, None))

    def names(self, folder):
        return self._request(lambda: sorted(name.removeprefix(f"{folder}/") for name in list(self.objects)))


class GaveUpError(Exception):
    pass


def give_up() -> None:
    raise GaveUpError


@pytest.mark.parametrize(
    ("scheme", "kind"), [("file", FileLock), ("hdfs", NoLock), ("s3a", TicketLock), ("x", TicketLock)]
)
def test_only_a_store_that_is_known_to_be_safe_has_no_lock(scheme: str, kind: type) -> None:
    assert isinstance(commit_lock(Bucket(), scheme, "/tables"), kind)


@pytest.mark.parametrize("seed", range(4))
def test_writers_that_check_and_then_write_lose_no_commit(seed: int) -> None:
    bucket, log = Bucket(seed), dict[int, int]()

    def write(writer: int) -> None:
        for _ in range(10):
            with TicketLock(bucket, poll_s=0.001).held(lambda: None):
                version = len(log)
                time.sleep(0.002)
                log[version] = writer

    with ThreadPoolExecutor(4) as threads:
        list(threads.map(write, range(4)))
    assert sorted(log.values()) == sorted([*range(4)] * 10)
    assert bucket.objects == {}


def test_the_ticket_of_a_dead_process_expires() -> None:
    bucket, waits = Bucket(), []
    bucket.write(f"{TICKETS}/0-dead", "v1 a\n")
    with TicketLock(bucket, expiry_s=0.05, poll_s=0.001).held(lambda: waits.append(1)):
        assert waits
        assert f"{TICKETS}/0-dead" not in bucket.objects


def test_a_ticket_that_changes_does_not_expire() -> None:
    bucket, waits = Bucket(), []
    bucket.write(f"{TICKETS}/0-alive", "v1 a\n")

    def waiting() -> None:
        waits.append(bucket.write(f"{TICKETS}/0-alive", f"v1 {len(waits)}\n"))
        if len(waits) == 10:
            give_up()

    with pytest.raises(GaveUpError), TicketLock(bucket, expiry_s=0.001, poll_s=0.002).held(waiting):
        pass
    assert list(bucket.objects) == [f"{TICKETS}/0-alive"]


def test_the_holder_renews_its_ticket() -> None:
    bucket = Bucket()
    with TicketLock(bucket, renewal_s=0.001).held(give_up):
        first = dict(bucket.objects)
        wait_until(lambda: bucket.objects != first, "the ticket is renewed")
        assert bucket.objects.keys() == first.keys()
    assert bucket.objects == {}


def test_a_process_that_waits_is_not_starved() -> None:
    bucket, is_served = Bucket(), threading.Event()

    def commit_all_the_time() -> None:
        while not is_served.is_set():
            with TicketLock(bucket, poll_s=0.001).held(lambda: None):
                time.sleep(0.01)

    with ThreadPoolExecutor(1) as threads:
        busy = threads.submit(commit_all_the_time)
        wait_until(lambda: bool(bucket.objects), "the other process has the lock")
        with TicketLock(bucket, poll_s=0.001).held(lambda: None):
            is_served.set()
        busy.result()


_HOLDING = """
import sys
from pathlib import Path
from totalorder.jobs.storage.commit_lock import FileLock

with FileLock(Path(sys.argv[1])).held(lambda: None):
    print("held", flush=True)
    sys.stdin.read()
"""


def test_a_local_lock_excludes_another_process_until_that_is_killed(tmp_path: Path) -> None:
    path = tmp_path / "tables" / "commit.lock"
    with subprocess.Popen(
        [sys.executable, "-c", _HOLDING, path], stdin=subprocess.PIPE, stdout=subprocess.PIPE
    ) as other:
        assert other.stdout.readline() == b"held\n"
        with pytest.raises(GaveUpError), FileLock(path).held(give_up):
            pass
        other.kill()
    with FileLock(path).held(give_up):
        pass
