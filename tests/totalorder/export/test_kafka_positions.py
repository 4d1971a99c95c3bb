"""KafkaPositions commits an application's records and its position together."""

import os
from contextlib import closing, suppress

import pytest
from fakes.brokers import INIT_PRODUCER_ID
from managed.faulty_gateway import END_TRANSACTION, FaultyGateway
from ordered_topics.shop import values

import totalorder as to

pytestmark = pytest.mark.broker


@pytest.fixture
def out(shop):
    shop.create(f"{shop.domain}.out")
    return f"{shop.domain}.out"


def store_of(shop):
    return shop.enter_context(to.KafkaPositions(f"{shop.domain}.position", bootstrap_servers=shop.servers))


def subscriber_of(shop, store, **more):
    more = {"id": "app", "live": True, **more}
    return to.Subscriber(shop.topics, domain=shop.domain, bootstrap_servers=shop.servers, positions=store, **more)


def copy_one(subscriber, transaction, out):
    event = subscriber.poll(60)
    transaction.produce(out, event.value, key=event.key)
    subscriber.ack(event, within=transaction)


def test_a_new_process_fences_an_open_transaction_and_resumes_after_the_last_commit(shop, out):
    first, second = store_of(shop), store_of(shop)
    with subscriber_of(shop, first) as old:
        shop.publish(6)
        with first.transaction() as transaction:
            copy_one(old, transaction, out)
        unfinished = first.transaction()
        copy_one(old, unfinished, out)
        first._writer.flush()
        with subscriber_of(shop, second) as new:
            with pytest.raises(to.Fenced):
                unfinished.commit()
            for _ in range(5):
                with second.transaction() as transaction:
                    copy_one(new, transaction, out)
        old._guard.failure = to.Fenced("close at once")
    assert values(shop.partitions()[0]) == values(shop.order(6))


@pytest.mark.parametrize("highest", [{}, {INIT_PRODUCER_ID: 1}], ids=["new epoch", "new producer"])
def test_a_late_abort_loses_no_output(shop, out, highest):
    gateway = shop.enter_context(closing(FaultyGateway(shop.servers, highest)))
    store = to.KafkaPositions(f"{shop.domain}.position", bootstrap_servers=gateway.bootstrap_servers)
    with store, subscriber_of(shop, store, live=False) as subscriber:
        expected = shop.publish(1)
        event = subscriber.poll(60)
        with closing(store.transaction()) as transaction:
            transaction.produce(out, b"aborted")
            store._writer.flush()
            gateway.delays = END_TRANSACTION
        with store.transaction() as transaction:
            transaction.produce(out, event.value)
            transaction._attempt(store._writer.flush, None)
            gateway.deliver()
            subscriber.ack(event, within=transaction)
    assert values(shop.partitions()[0]) == expected


def test_run_aborts_the_records_of_a_failed_attempt(shop, out):
    store, seen = store_of(shop), []
    with subscriber_of(shop, store, live=False) as subscriber:
        shop.publish(3)

        def handle(event, transaction):
            transaction.produce(out, event.value)
            seen.append(event.value)
            if len(seen) == 2:
                store._writer.flush()
                raise ValueError("once")
            if len(seen) == 4:
                subscriber.stop()

        subscriber.run(handle, retry=to.Retry(), signals=False)
        with pytest.raises(to.SettingsError, match="not the open transaction"):
            store.write(object(), None, None, None)
    assert values(shop.partitions()[0]) == values(shop.order(3))
    with pytest.raises(to.SettingsError, match="belongs to subscriber 'app'"):
        subscriber_of(shop, store_of(shop), id="other")
    shop.delete(f"{shop.domain}.position")
    with pytest.raises(to.StateError, match="Stored position is missing"):
        subscriber_of(shop, store_of(shop))


def test_the_store_continues_after_records_that_cannot_be_written(shop, out, monkeypatch):
    monkeypatch.setattr("totalorder.kafka.producing.producer._NEW_TOPIC_S", 0)
    monkeypatch.setattr("totalorder.kafka.producing.producer._NEW_PARTITION_S", 0)
    shop.create(small := f"{shop.domain}.small", max_message_bytes="500")
    store = store_of(shop)
    with subscriber_of(shop, store, live=False):
        for topic, partition, reason in [
            ("no name", None, "InvalidTopic"),
            (f"{out}.not", None, "does not exist"),
            (out, 1, "has no partition 1"),
            (out, -2, "has no partition -2"),
            (small, None, "MessageSizeTooLarge"),
        ]:
            transaction = store.transaction()
            transaction.produce(out, b"aborted")
            transaction.produce(topic, os.urandom(1000), partition=partition)
            with pytest.raises(to.Error, match=reason):
                transaction.commit()
        with store.transaction() as transaction:
            for wrong in [{"value": 3}, {"headers": {"ab": b""}}, {"partition": "0"}, {"timestamp_ms": 1.5}]:
                with pytest.raises(TypeError):
                    transaction.produce(out, **wrong)
            with pytest.raises(to.LimitExceeded):
                transaction.produce(out, bytes(2 << 20))
            transaction.produce(out, "\u00e9", key="k", headers=[("h", "text")])
            transaction.produce(small, b"fits")
    [[record]] = shop.partitions()
    assert (record.key, record.value, record.headers) == (b"k", b"\xc3\xa9", (("h", b"text"),))
    assert values(shop.partitions(small)[0]) == [b"fits"]


def test_an_event_whose_records_kafka_refuses_is_parked(shop, out, monkeypatch):
    def handle(event, transaction):
        transaction.produce(out, event.value)
        if event.value in order[1::2]:
            transaction.produce(**{"value": os.urandom(270_000), **refused[order.index(event.value) // 2]})
        if event.value == order[-2]:
            with suppress(to.Error):  # the full queue is sent, and the handler ignores its refusal
                for _ in range(40):
                    transaction.produce(out, bytes(270_000))
        if event.value == order[-1]:
            subscriber.stop()

    monkeypatch.setattr("totalorder.kafka.producing.producer._NEW_TOPIC_S", 0)
    monkeypatch.setattr("totalorder.kafka.producing.producer._NEW_PARTITION_S", 0)
    shop.create(small := f"{shop.domain}.small", max_message_bytes="100000", message_timestamp_before_max_ms="3600000")
    shop.create(parked := f"{shop.domain}.parked", cleanup_policy="compact")
    shop.create(keyed := f"{shop.domain}.keyed", cleanup_policy="compact")
    refused = [{"topic": small}, {"topic": small, "value": b"", "timestamp_ms": 1}, {"topic": keyed}]
    refused += [{"topic": out, "partition": 1}, {"topic": "no name"}, {"topic": f"{out}.not"}, {"topic": small}]
    with subscriber_of(shop, store_of(shop), live=False) as subscriber:
        order = values(shop.order(len(shop.publish(2 * len(refused) + 1))))
        with pytest.raises(to.HandlerFailed, match=r"MessageSizeTooLarge.* park="):
            subscriber.run(handle, signals=False)
    with subscriber_of(shop, store_of(shop), live=False) as subscriber:
        subscriber.run(handle, retry=to.Retry(times=1, first_s=0.001), park=parked, signals=False)
    assert values(shop.partitions()[0]) == order[::2]
    assert list(filter(None, values(shop.partitions(parked)[0]))) == order[1::2]


def test_only_an_event_alone_waits_for_a_missing_topic(shop, out, monkeypatch):
    class Wait(float):
        """Is over as soon as the producer compares the elapsed time with it."""

        def __le__(self, elapsed_s):
            waits.append(elapsed_s)
            return True

    def handle(event, transaction):
        transaction.produce(f"{out}.not" if event.value == order[5] else out, event.value)

    waits = []
    monkeypatch.setattr("totalorder.kafka.producing.producer._NEW_TOPIC_S", Wait())
    shop.create(parked := f"{shop.domain}.parked", cleanup_policy="compact")
    with subscriber_of(shop, store_of(shop), live=False) as subscriber:
        order = values(shop.order(len(shop.publish(12))))
        subscriber.stop(drain=True)
        subscriber.run(handle, batch_size=100, park=parked, signals=False)
    assert values(shop.partitions()[0]) == order[:5] + order[6:]
    assert len(waits) == 1


def test_a_topic_that_would_expire_the_position_is_refused(shop):
    shop.create(f"{shop.domain}.position")
    with pytest.raises(to.SettingsError, match="Unsuitable position topic"):
        subscriber_of(shop, store_of(shop))
    with pytest.raises(to.SettingsError, match="has no Subscriber"):
        store_of(shop).transaction()


def test_run_parks_only_while_kafka_accepts_its_position(shop):
    def lose_the_id(*_):
        successors.append(shop.enter_context(subscriber_of(shop, store_of(shop), live=False)))
        raise ValueError("first")

    def stop(*_):
        successors[0].stop()
        raise ValueError("second")

    parked, successors = f"{shop.domain}.parked", []
    shop.create(parked, cleanup_policy="compact")
    with subscriber_of(shop, store_of(shop), live=False) as old:
        shop.publish(1)
        with pytest.raises(to.Fenced):
            old.run(lose_the_id, park=parked, signals=False)
        old._guard.failure = to.Fenced("close at once")
    assert shop.partitions(parked) == [[]]
    successors[0].run(stop, park=parked, signals=False)
    # The successor first deletes any record that its predecessor may have left.
    assert values(shop.partitions(parked)[0]) == [None, *values(shop.order(1))]
    successors[0].close()


def test_a_batch_commits_each_record_once_although_some_events_fail(shop, out):
    """One handler raises, and one tries to commit. Both succeed when they are called again."""
    calls, transactions = [], []

    def copy(event, transaction):
        calls.append(event.sequence)
        transactions.append(transaction)
        transaction.produce(out, event.value, key=event.key)
        if event.sequence == 10 and calls.count(10) == 1:
            raise ValueError
        if event.sequence == 20 and calls.count(20) == 1 and transactions[-2] is transaction:
            transaction.commit()
        if event.sequence == 30:
            subscriber.stop()

    with subscriber_of(shop, store_of(shop), live=False) as subscriber:
        shop.publish(30)
        expected = shop.order(30)
        subscriber.run(copy, batch_size=100, retry=to.Retry(times=1))
    assert values(shop.partitions()[0]) == values(expected)
    assert len(set(transactions)) < 20
