"""The limits on sizes and counts. A name ends with its unit, if it has one."""

MAX_CONTROL_BYTES = 1_000_000
"""The sequencer rejects larger control records."""
MAX_ID_CHARS = 128
MAX_NONCE_CHARS = 64
MAX_TOPIC_CHARS = 255
"""The longest pub/sub topic name. A longer key or header cannot name a topic."""
MAX_TOPICS_PER_SUBSCRIPTION = 1_000
"""Groups are counted per pair of topics: 1,000 topics make 500,000 pairs, a second of work and 24 MB of state."""
MAX_TOPICS_PER_DOMAIN = 1_000_000
MAX_SUBSCRIPTIONS = 2_000_000
MAX_LEASE_S = 10 * 365 * 86_400
MAX_STAMPS_PARTITIONS = 1_024
MAX_PART_BYTES = 600_000
"""The size of one part of a stamps record, unless a single stamp needs more. Kafka's default limit is 1,048,588."""
MAX_ROW_BYTES = 16_000_000
"""The size of a part that holds a single stamp. The stamps topic's max.message.bytes may be lower."""
MAX_PARTS = 10_000
MAX_RAW_PART_BYTES = 64_000_000
"""The size of one part after decompression."""
MAX_PART_MEMORY_BYTES = 32_000_000
"""The memory for the stamps of one part: 500,000 stamps without entries, or two million entries.

Equal values compress to almost nothing, so this is the limit that contains a malicious part.
"""
MAX_DIRECTORY_BYTES = 32_000_000
"""The size of a part's JSON directory: 10,000 worst-case topic names or 400,000 typical ones.

This also limits the size of one event's sequencing group, because the job cannot continue past a larger one.
"""
MAX_JSON_UNITS = 1_500_000
"""The number of values in a JSON text, counting each list or object as four. This is about 100 MB of memory.

400,000 names with their ids and clocks count as 1,200,000.
"""
MAX_ANSWER_BYTES = 16_777_216
"""The size of a response on the grants topic or of a saved position. Those topics' size limit may be lower."""
MAX_BATCH_BYTES = 2_000_000_000
"""The memory for all stamps of one batch in one stamps partition.

This is 35 million stamps, or 100,000 (the default max_events_per_batch) with an entry for each of 1,200 topics.
"""
MAX_STATE_BYTES = (1 << 31) - 1
"""The size of the state, which Spark stores as one value, and the total size of a snapshot's compressed parts."""
MAX_STATE_UNITS = 60_000_000
"""The number of JSON values in a state's header: enough for 2,000,000 subscriptions with ten topics each."""
MAX_COUNT = (1 << 62) - 1
"""The largest n, g or other counter. No domain reaches it, and the sum of two still fits in 64 bits."""
MAX_CODE_VERSION_CHARS = 100
MAX_RECEIPTS_PER_RECORD = 100_000
MAX_RAW_RECEIPTS_BYTES = 24_000_000
"""The size of a receipts record after decompression. 100,000 receipts take 7 MB, and the rest is for names."""
MAX_CUT_SOURCES = 100_000
"""The number of event partitions that one cut can list."""
MAX_KAFKA_TOPICS = 100_000
"""The number of event topics in a domain, including retired ones."""
MAX_CUT_SLICES = 1 << 16
"""The number of slices in a batch: one per offset sample, and one for the records after the last sample."""
MAX_CUT_ADVANCES = 1_000_000
"""The number of times, over all slices of a cut, that a partition advanced since the previous offset sample."""
MAX_CUTS_PER_TRIGGER = 64
"""The number of cuts in one Spark trigger. So many batches can be partly written, or written a second time."""
MAX_CONTROL_KEYS = 1_000
"""The total number of control keys and public keys in a domain. A snapshot mark stores a fingerprint of each."""
MAX_KAFKA_TOPIC_CHARS = 249
MAX_TOPIC_ID_CHARS = 64
MAX_PARTITION_NUMBER = 2**31 - 1
MAX_TIME_MS = 253_402_300_799_999
"""The end of the year 9999. Python and Spark cannot represent later times."""
