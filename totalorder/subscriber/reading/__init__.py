"""The state machine of a Reader: the total order restricted to some topics, computed without a subscription.

It is pure, and reuses parts of totalorder.subscriber.delivery. `search` finds the batch to start from, `stamps` merges
each batch across the stamps partitions, `events` buffers fetched events, and `machine` combines them.

How it works. Every stamps partition has a record for every batch, even if it has no events in that batch, and the total
order advances batch by batch. Once a batch has been read from all stamps partitions of the chosen topics, all their
events up to the end of that batch are known, each with its g and n. Sorting them by g gives the total order. The
stamps' entries are not needed; they depend on other clients' subscriptions.

An event may arrive before its stamp. It is buffered until the stamps cover its offset, and is then either kept as a
chosen event or discarded.

Why buffer limits cannot deadlock. Let e be the undelivered, stamped, chosen event with the smallest g. All stamps up to
its batch are known, so every earlier event in its partition has been delivered or discarded. Either e is the first
buffered event there, or it is the next to be read, in which case the buffer is empty and the partition is not paused.
If there is no such e, no row is queued. A stamps partition that is ahead may then be paused, but the one that lags has
no buffered batch and is not paused.
"""
