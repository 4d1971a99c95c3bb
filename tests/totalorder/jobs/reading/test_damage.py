"""Reads ranges from a real broker whose log files are damaged."""

import pickle
from contextlib import closing

import pytest
from builders.event_topics import plan_of, reader_of, whole
from harness.log_damage import flip_bit, stored_batches, truncate
from kafka import KafkaProducer

from totalorder.errors import StateError
from totalorder.jobs.reading.reader import DamagedRecords
from totalorder.local.broker import LocalBroker

pytestmark = pytest.mark.broker


def fill(broker, topic):
    """Writes five batches of three records."""
    with closing(KafkaProducer(bootstrap_servers=broker.bootstrap_servers, linger_ms=60_000)) as producer:
        for _ in range(5):
            for _ in range(3):
                producer.send(topic, b"value")
            producer.flush()
    assert [len(batch.offsets) for batch in stored_batches(broker, topic)] == [3] * 5
    return topic


def offsets(broker, topic, begin=0, end=15, **options):
    with reader_of(broker.bootstrap_servers) as reader:
        plan = plan_of(broker.bootstrap_servers, [whole(topic, 0, begin, end)], silence_s=15)
        for _, block in reader.read(plan, **options):
            yield from block.offsets.tolist()


def read_and_lost(*args):
    errors = []
    read = list(offsets(*args, on_damage=errors.append))
    return read, [offset for error in errors for offset in error.offsets]


def test_the_error_follows_the_intact_records_and_names_the_offsets(broker, new_topic):
    topic, read = fill(broker, new_topic()), []
    flip_bit(broker, topic, 6)
    with pytest.raises(DamagedRecords, match=rf"{topic}\[0\], offsets 6 to 8: .* fails its checksum") as caught:
        read.extend(offsets(broker, topic))

    error = pickle.loads(pickle.dumps(caught.value))
    assert (read, error.source.topic, error.offsets) == ([*range(6)], topic, range(6, 9))
    assert read_and_lost(broker, topic, 7, 8) == ([], [7])


FIELDS = {"format": 16, "checksum": 18, "attributes": 22, "large delta": 24, "delta": 26, "count": 60, "value": -2}


@pytest.mark.parametrize("field", FIELDS)
@pytest.mark.parametrize(
    "damaged", [(6, 9), *(pytest.param((offset,), marks=pytest.mark.long) for offset in (0, 6, 12))], ids=str
)
def test_only_the_damaged_batches_are_lost(broker, new_topic, field, damaged):
    topic = fill(broker, new_topic())
    lost = sorted(at for offset in reversed(damaged) for at in flip_bit(broker, topic, offset, byte=FIELDS[field]))
    assert read_and_lost(broker, topic) == ([at for at in range(15) if at not in lost], lost)


@pytest.mark.parametrize(("byte", "bit"), [(0, 7), (5, 0), (7, 0), (7, 2), (23, 7)])
def test_a_wrong_offset_loses_no_record_in_silence(broker, new_topic, byte, bit):
    topic = fill(broker, new_topic())
    flip_bit(broker, topic, 6, byte=byte, bit=bit)
    read, lost = read_and_lost(broker, topic)
    assert sorted(read + lost) == [*range(15)]
    assert lost[:3] == [6, 7, 8]


@pytest.mark.long
def test_a_truncated_log_keeps_its_first_records():
    with LocalBroker(settings={"auto.create.topics.enable": "true"}) as own:
        truncate(own, fill(own, "orders"), 6)
        assert list(offsets(own, "orders", 0, 6)) == [*range(6)]
        with pytest.raises(StateError, match="out of range"):
            list(offsets(own, "orders", 7, 9))
