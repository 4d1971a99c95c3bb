"""Starts while a broker is down, with the real Kafka client."""

from contextlib import closing
from uuid import UUID

import pytest
from fakes.brokers import FakeBrokers
from harness.thread_sequencer import ThreadSequencer
from waiting import BOUND_S, wait_until

from totalorder import Subscriber
from totalorder.errors import SequencerUnavailable
from totalorder.sequencer.wire.names import DomainTopics

pytestmark = pytest.mark.slow
ORDERS, PAYMENTS = ("orders", 0), ("payments", 0)


@pytest.fixture
def brokers():
    """Broker 1 leads the payments, and broker 0 everything else."""
    with closing(FakeBrokers(2)) as made:
        made.store_records()
        for number, name in enumerate(["orders", "payments", *DomainTopics(domain="shop").own()], 1):
            made.ids[name], made.leaders[name, 0] = UUID(int=number), int(name == "payments")
        yield made


@pytest.fixture
def job(brokers):
    with ThreadSequencer(brokers.bootstrap_servers.split(",")[0], "shop", ["orders", "payments"], partitions=1) as made:
        yield made


def subscribe(job, topics, **settings):
    return Subscriber(topics, id="billing", domain="shop", bootstrap_servers=job.servers, live=True, **settings)


def take_offline(brokers):
    brokers.kill(1)
    brokers.unlisted.add(1)
    brokers.leaders[PAYMENTS] = -1


def test_a_new_id_names_the_offline_partition_that_the_job_waits_for(brokers, job):
    def failure():
        with pytest.raises(SequencerUnavailable) as raised:
            subscribe(job, ["orders"], start_timeout_s=3)
        return raised.value

    job.stamping.clear()
    assert "increase start_timeout_s" in failure().remedy

    take_offline(brokers)
    error = failure()
    assert error.what.endswith("Kafka has no leader for payments[0]")
    assert (error.remedy.startswith("Restart the broker"), "start_timeout_s" in error.remedy) == (True, False)


@pytest.mark.parametrize("is_job_running", [pytest.param(False, marks=pytest.mark.long), True])
def test_a_restart_with_max_wait_ms_delivers_the_other_partitions(brokers, job, is_job_running):
    subscribe(job, job.event_topics, max_wait_ms=100).close()
    wait_until(lambda: ("shop.stamps", 0) in brokers.ends, "the request's batch is stamped")
    stamps = brokers.ends["shop.stamps", 0]
    brokers.add(PAYMENTS, b"late")
    wait_until(lambda: brokers.ends["shop.stamps", 0] > stamps, "the payment is stamped")
    take_offline(brokers)
    if not is_job_running:
        job.stamping.clear()

    with subscribe(job, job.event_topics, max_wait_ms=100) as subscriber:
        brokers.add(ORDERS, b"prompt")
        assert subscriber.poll(BOUND_S).value == b"prompt"

        brokers.revive(1)
        brokers.elect(PAYMENTS, 1)
        job.stamping.set()
        late = subscriber.poll(BOUND_S)
        assert (late.value, late.tag is None) == (b"late", False)
