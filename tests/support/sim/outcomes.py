"""Checks the receipts against what each application itself saw and did."""

from sim.receipts import Receipt, receipts_of

from totalorder.sequencer.wire.stamps import Source
from totalorder.subscriber import Event, Lost


def check_outcomes(sim) -> None:
    """Raise AssertionError if a receipt is neither true nor marked as inferred. Run it before events are restated."""
    for slot in sim.slots:
        receipts = receipts_of(sim.kafka, slot.id)
        for process in slot.processes:
            _check_process(process, [receipt for receipt in receipts if receipt.nonce == process.nonce])


def _check_process(process, receipts: list[Receipt]) -> None:
    assert len({receipt.index for receipt in receipts}) == len(receipts), f"{process.nonce}: an index repeats"
    may_be_acknowledged = max((count for _, count in process.acking), default=0)
    acknowledged = max((count for _, count in process.durable), default=0)
    events = iter(enumerate(process.events))

    for receipt in sorted(receipts, key=lambda one: one.index):
        what = f"{process.nonce}: {receipt}"
        if receipt.inferred or receipt.compacted:
            assert (receipt.outcome, receipt.attempts) == (None if receipt.inferred else "skipped", 0), what
            continue

        # Only a live event that was never stamped may lack a receipt while later ones have theirs.
        at, event = next(
            ((at, one) for at, one in events if _place(one) == (receipt.source, receipt.offset)), (0, None)
        )
        assert event is not None, f"{what} was not delivered, or not in this order"
        assert (receipt.redelivered, receipt.lost) == (event.tag == "redelivered", isinstance(event, Lost)), what
        assert (receipt.attempts, receipt.error) == (1, ""), what
        if receipt.outcome == "acknowledged":
            assert at < may_be_acknowledged, f"{what} was never acknowledged"
        elif receipt.outcome is not None or process.connection is None:
            assert receipt.outcome == "unacknowledged", what
            assert at >= acknowledged, f"{what} was acknowledged"


def _place(event: Event | Lost) -> tuple[Source, int]:
    source = Source(event.kafka_topic, event.topic_id, event.partition)
    return source, event.first_offset if isinstance(event, Lost) else event.offset
