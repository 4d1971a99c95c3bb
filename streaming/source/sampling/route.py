"""The request that one broker gets in each offset sample."""

from collections.abc import Sequence

import numpy as np

from totalorder.kafka.connection.protocol import TOPIC_DENIED, UNKNOWN_TOPIC, Address, Offsets, OffsetsRequest
from totalorder.streaming.source.sampling.growth import Probe

_ABSENT = (UNKNOWN_TOPIC, TOPIC_DENIED)
"""The domain cannot admit a topic that it may not describe."""


class Route:
    """The partitions that one broker leads, and its probes.

    Attributes:
        indexes: The partitions' indexes among the sampler's sources.
        existing: The probes that the broker knew in its latest response.
    """

    def __init__(
        self,
        address: Address,
        indexes: Sequence[int],
        led: Sequence[tuple[str, int, int]],
        probes: Sequence[Probe],
        client_id: str,
    ) -> None:
        """`led` has the topic, partition number and leader epoch of each index."""
        self.address, self.indexes, self.led, self.probes = address, np.array(indexes, np.int64), led, probes
        asked = [(topic, partition) for topic, partition, _ in led]
        epochs = [epoch for _, _, epoch in led]
        self.question = OffsetsRequest([*asked, *probes], epochs=epochs + [-1] * len(probes), client_id=client_id)
        self.existing: frozenset[Probe] = frozenset()
        self._probe_codes = b""
        self._last: tuple[Offsets, Offsets] | None = None

    def read(self, answer: bytes) -> Offsets:
        """Returns the offsets of the led partitions. Repeated bytes give the same object. Raises ResponseError."""
        whole = self.question.read(answer)
        if not self.probes:
            return whole
        if self._last is not None and self._last[0] is whole:
            return self._last[1]

        count = len(self.led)
        if (codes := whole.error[count:]).tobytes() != self._probe_codes:
            self._probe_codes = codes.tobytes()
            responses = zip(self.probes, codes.tolist(), strict=True)
            self.existing = frozenset(probe for probe, code in responses if code not in _ABSENT)

        own = Offsets(
            offset=whole.offset[:count],
            error=whole.error[:count],
            epoch=whole.epoch[:count],
            throttle_ms=whole.throttle_ms,
        )
        self._last = whole, own
        return own
