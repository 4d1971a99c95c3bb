"""The subscriber's side of the protocol: decides which event may be delivered next.

This is a pure state machine. Its inputs are the records of the grants topic, the batches of each stamps partition and
the events of each event partition. Each log arrives in order, but the logs may be interleaved in any way. Its outputs
are effects. In this package, m is `min_subscriptions`, the active set is the set of subscribed topics at the current
point of delivery, and a clock maps each topic to a topic sequence number.

How it works. A subscription is a chain of topic sets, each starting at a g of the total order (`TopicSetChange`). A
batch of stamps is held until all responses up to its end are known (`control_g`), which fixes the active set for each
of its rows. The rows of that set are then extracted as columns (`Rows`). Stamps alone determine the order (`order`).
With m = 1 there is a single queue, the line. A row joins it when either condition holds:

- Every stamps partition of the set is complete up to its g, so all earlier rows are known.
- It has the smallest known g, and the line satisfies its entry for every other topic X of the set: clock[X] >= entry.
  The test is never `==`, because a clock may be past an entry. Entries cover all earlier events, so none is missing.

The machine delivers the front of the line, up to the next set change, as far as the events have arrived. In each event
partition, the next pending event must be the first buffered one. This adds no delay, because the total order follows
offsets within a partition, and it means that one offset per partition is enough to resume. If entries cannot be trusted
(`TopicSetChange.exact` is false), only the first condition applies. With m = 2 there is no line: an event waits only
for its entries and for earlier events of its topic and its partition.

Delivering the front of the line delivers everything that may be delivered. With m = 1, an event's entries hold it back
until all earlier events are delivered, so everything after a missing event has to wait for it.
test_plain_reference.py compares this step by step with a machine that uses only entries.

Why buffer limits cannot deadlock. Let e be the pending event with the smallest g. All earlier events in its partition
have been delivered or discarded. So either e is the first buffered event there, or it is the next to be read, in which
case the buffer is empty and the partition is not paused. In e's stamps partition, rows of earlier batches have a
smaller g and have all been delivered. So either e's row is known, or that partition has no buffered row and is not
paused. Once the row is known it joins the line: its entries are satisfied or, when ordering by frontiers, any stamps
partition that is incomplete up to e has no buffered row either. A newly seen event partition waits until all stamps are
known up to the batch of its first offset, which is e's batch or an earlier one. Rows buffered elsewhere have a larger g
than e, so any partition paused for them has already reached that batch. For the limit in bytes, see `budget`.

A Kafka topic may be deleted and recreated with a new id. Pending events of the deleted topic are lost; if there are
none, nothing happens. Once stamps are complete up to the g at which a topic was retired (`Retired`), its unstamped
events will never be stamped and are discarded. Its partitions are read only while events are pending.

A stamped event may be missing from its log. If it lies before the log's start, it is lost. If it lies in a gap within
the log, the caller decides (`DeliveryMachine.removed`): compaction has removed it, or it is lost too. A compacted event
moves the clock and the position like a delivery, and is acknowledged together with the delivery before it. If
compaction removes a buffered event before the sequencer reads it, it is discarded once the stamps have passed it.

A loss of unstamped records has its own g (`Skipped`). It is reported once the frontiers show that all earlier pending
events are delivered, and before any later event.

A machine cannot continue past deleted stamps. It is halted, and a successor starts at the position that
`stamp_gap.skip_gap` computes.
"""
