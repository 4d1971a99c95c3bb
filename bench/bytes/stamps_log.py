"""Measures the broker storage for stamps, by writing a stamps topic in the same way as the Spark job."""

from collections.abc import Iterable
from contextlib import ExitStack, closing

from totalorder.bench.bytes.log import MeasuredLog
from totalorder.sequencer.wire.stamps_codec import WireRecord
from totalorder.streaming.query.output import OutputWriter, Record


class StampsLog(MeasuredLog):
    """Writes the stamps topic of a dedicated domain and reports its size."""

    def __init__(self, servers: str, domain: str) -> None:
        super().__init__(servers, domain, "stamps")

    def _open(self, stack: ExitStack) -> None:
        super()._open(stack)
        self._output = stack.enter_context(closing(OutputWriter(self._settings)))

    def write(self, batch: Iterable[tuple[int, WireRecord]]) -> None:
        """Sends one batch of (stamps partition, record) pairs and waits for the broker's acknowledgements."""
        self._output.write(Record(self._topic, partition, one.value, one.headers) for partition, one in batch)
