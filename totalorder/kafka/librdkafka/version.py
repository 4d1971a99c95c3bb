"""Refuses versions of librdkafka with which an event could be skipped."""

import confluent_kafka

from totalorder.errors import EnvironmentProblem

MIN_VERSION = "2.13.2"
_MIN_NUMBER = 0x020D0200
"""librdkafka's version number has one byte each for major, minor, revision and pre-release."""


def require_supported() -> None:
    """Raises EnvironmentProblem if confluent-kafka uses a librdkafka before 2.13.2.

    Their batch API counts the end of a partition as a record, so the position passes the next record that is written.
    """
    name, number = confluent_kafka.libversion()
    if int(number) < _MIN_NUMBER:
        raise EnvironmentProblem(
            f"confluent-kafka is too old: it uses librdkafka {name}, which can skip a record at the end of a "
            f"partition, and totalorder needs {MIN_VERSION} or newer",
            remedy=f"Run pip install 'confluent-kafka>={MIN_VERSION}', on every machine that runs "
            "this program or its tasks",
        )
