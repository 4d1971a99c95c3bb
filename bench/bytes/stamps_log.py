"""Measures the broker storage for stamps, by writing a stamps topic in the same way as the Spark job."""

from collections.abc import Iterable
from contextlib import ExitStack

from totalorder.bench.bytes.log import MeasuredLog
from totalorder.kafka.kafka_python import clients as kafka_clients
from totalorder.sequencer.wire.stamps_codec import WireRecord
from totalorder.streaming.query.plan import sink_options

_DECIDED_BY_CLIENTS = {"kafka.bootstrap.servers", "kafka.acks", "kafka.enable.idempotence"}
"""`kafka_clients` sets these options itself, to the same values as the sink."""
_TIMEOUT_S = 60


class StampsLog(MeasuredLog):
    """Writes the stamps topic of a dedicated domain and reports its size."""

    def __init__(self, servers: str, domain: str) -> None:
        super().__init__(servers, domain, "stamps")

    def _open(self, stack: ExitStack) -> None:
        super()._open(stack)
        sink = {name: value for name, value in sink_options(self._settings).items() if name not in _DECIDED_BY_CLIENTS}
        self._producer = stack.enter_context(kafka_clients.producer(self._settings.bootstrap_servers, sink))

    def write(self, batch: Iterable[tuple[int, WireRecord]]) -> None:
        """Sends one batch of (stamps partition, record) pairs and waits for the broker's acknowledgements."""
        sent = [
            self._producer.send(self._topic, value=record.value, headers=list(record.headers), partition=partition)
            for partition, record in batch
        ]
        self._producer.flush(_TIMEOUT_S)
        for future in sent:
            future.get(_TIMEOUT_S)
