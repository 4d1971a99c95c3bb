"""Decodes the receipts in a SimKafka."""

import json
from typing import NamedTuple

from totalorder.kafka.transport import Partition
from totalorder.sequencer.wire.names import stamps_partition
from totalorder.sequencer.wire.receipts import OUTCOMES
from totalorder.sequencer.wire.receipts_decoder import decode_receipts
from totalorder.sequencer.wire.stamps import Source
from totalorder.subscriber import Event, Lost
from totalorder.testing.kafka import SimKafka


class Receipt(NamedTuple):
    """One delivery."""

    nonce: str
    generation: int
    sequence: int
    topic: str
    source: Source
    offset: int
    n: int
    g: int
    redelivered: bool
    lost: bool
    delivered_ms: int
    compacted: bool
    index: int
    outcome: str | None
    attempts: int
    error: str
    out_of_order: bool
    inferred: bool
    before_grant: bool

    def is_of(self, event: Event | Lost) -> bool:
        """Whether this is the receipt for the event or loss notice."""
        place = (
            event.topic or event.kafka_topic,
            Source(event.kafka_topic, event.topic_id, event.partition),
            event.first_offset if isinstance(event, Lost) else event.offset,
            event.n or 0,
            event.g,
        )
        told = (event.tag == "redelivered", isinstance(event, Lost))
        return (self.sequence, *self[3:8], self.redelivered, self.lost) == (event.sequence, *place, *told)


def receipts_of(kafka: SimKafka, id: str, *, has_earlier: bool = False) -> list[Receipt]:  # noqa: A002
    """Return all receipts ever written for an id, ordered by process (nonce) and delivery.

    Duplicates must be equal and are returned once. With `has_earlier`, a release before 0.7.0 has run, which sends its
    predecessor's carried receipts without their outcomes. Such a copy must be equal in everything else.
    """
    partition = Partition("d.receipts", stamps_partition(id, kafka.topics["d.receipts"]))
    found: dict[tuple[str, int], Receipt] = {}
    bare: dict[tuple[str, int], Receipt] = {}
    for record in kafka.ever(partition):
        receipts = decode_receipts(record.value, {name: value or b"" for name, value in record.headers})
        assert receipts.domain == "d"
        assert record.key == receipts.id.encode()
        for row in range(len(receipts)) if receipts.id == id else ():
            receipt = Receipt(
                receipts.nonce,
                int(receipts.generation[row]),
                int(receipts.sequence[row]),
                receipts.topics[receipts.topic[row]],
                receipts.sources[receipts.source[row]],
                int(receipts.offset[row]),
                int(receipts.n[row]),
                int(receipts.g[row]),
                bool(receipts.redelivered[row]),
                bool(receipts.lost[row]),
                int(receipts.delivered_ms[row]),
                bool(receipts.compacted[row]),
                int(receipts.index[row]),
                OUTCOMES[receipts.outcome[row]],
                int(receipts.attempts[row]),
                receipts.errors[receipts.error[row]],
                bool(receipts.out_of_order[row]),
                bool(receipts.inferred[row]),
                bool(receipts.before_grant[row]),
            )
            copies = bare if has_earlier and not receipts.has_outcomes else found
            first = copies.setdefault((receipt.nonce, receipt.sequence), receipt)
            assert first == receipt, f"duplicate receipts differ: {first} and {receipt}"

    for at, receipt in bare.items():
        full = found.setdefault(at, receipt)
        assert full._replace(outcome=None, attempts=0, error="") == receipt, f"copies differ: {full} and {receipt}"
    return [found[at] for at in sorted(found)]


def carried_sequences(kafka: SimKafka, positions: Partition, nonce: str) -> set[int]:
    """Return the delivery numbers whose receipts a process wrote in the headers of its position records."""
    headers = (json.loads(value) for record in kafka.ever(positions) for _, value in record.headers)
    return {row[8] for header in headers if header["nonce"] == nonce for row in header["rows"]}
