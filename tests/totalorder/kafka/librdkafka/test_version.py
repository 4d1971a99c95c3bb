"""Tests the check of librdkafka's version."""

import confluent_kafka
import pytest

from totalorder.errors import EnvironmentProblem
from totalorder.kafka.factory import transport_of


def test_a_librdkafka_that_can_skip_a_record_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(confluent_kafka, "libversion", lambda: ("2.13.0", 0x020D00FF))
    with pytest.raises(EnvironmentProblem, match=r"too old: it uses librdkafka 2\.13\.0.*needs 2\.13\.2"):
        transport_of("confluent")
    monkeypatch.setattr(confluent_kafka, "libversion", lambda: ("2.13.2", 0x020D02FF))
    assert transport_of("confluent")
