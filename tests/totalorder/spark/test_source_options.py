"""The options of the DataFrame source."""

import pytest

from totalorder.errors import SettingsError
from totalorder.spark.options import SourceOptions

GIVEN = {"domain": "shop", "kafka.bootstrap.servers": "127.0.0.1:9092", "subscribe": "a, b"}


def test_the_defaults_are_those_of_the_kafka_source():
    batch, stream = (SourceOptions.parse(GIVEN, is_stream=is_stream) for is_stream in (False, True))
    assert (batch.start, batch.end, stream.start) == ("earliest", "now", "now")
    assert (batch.topics, batch.has_headers, batch.fails_on_loss) == (["a", "b"], False, True)


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"assign": "{}"}, "Unknown option"),
        ({"endingOffsets": "latest"}, "Unknown option for a stream"),
        ({"domain": None}, "Missing option: domain"),
        ({"subscribePattern": "a.*"}, "either subscribe or subscribePattern"),
        ({"startingOffsets": '{"a": {"0": 1}}'}, "Invalid startingOffsets"),
        ({"startingOffsets": "latest", "startingTimestamp": "1"}, "cannot be combined"),
        ({"startingTimestamp": str(10**14)}, "in the future"),
        ({"maxOffsetsPerTrigger": "0"}, "Invalid maxOffsetsPerTrigger"),
        ({"minPartitions": "9" * 5_000}, "Invalid minPartitions"),
        ({"failOnDataLoss": "no"}, "Invalid failOnDataLoss"),
        ({"kafka.ssl.keystore.key": "text"}, "Private key"),
    ],
)
def test_invalid_options_are_named(changes, message):
    with pytest.raises(SettingsError, match=message):
        SourceOptions.parse({name: value for name, value in (GIVEN | changes).items() if value}, is_stream=True)
