"""librdkafka skips records that it cannot read. The job must stop if they are within a batch."""

import pytest
from confluent_kafka import KafkaError

from totalorder.errors import Error
from totalorder.jobs.reading.errors import RangeErrors
from totalorder.jobs.reading.ranges import Range, SliceEnd

WANTED = Range(topic="a", topic_id="id", partition=0, begin=10, end=20, slices=(SliceEnd(0, 20),))


@pytest.mark.parametrize(
    ("code", "message"),
    [
        (KafkaError._BAD_MSG, "Cannot read a record"),
        (KafkaError._BAD_COMPRESSION, "Cannot read a record"),
        (KafkaError.MSG_SIZE_TOO_LARGE, "Cannot read a record"),
        (KafkaError.OFFSET_OUT_OF_RANGE, "removed before they were stamped"),
    ],
)
def test_an_unreadable_record_is_an_error_only_within_the_range(code, message):
    with pytest.raises(Error, match=message):
        RangeErrors().of_partition(code, "", 19, WANTED, 15)
    assert RangeErrors().of_partition(code, "", 20, WANTED, 15) == 20


@pytest.mark.parametrize(("code", "offset"), [(KafkaError._TRANSPORT, 18), (KafkaError.OFFSET_OUT_OF_RANGE, 3)])
def test_a_transient_or_outdated_error_skips_nothing(code, offset):
    assert RangeErrors().of_partition(code, "", offset, WANTED, 15) == 15
