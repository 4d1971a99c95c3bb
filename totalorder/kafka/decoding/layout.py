"""The kinds of batch, their faults and limits, and the tables that the kernel fills."""

PLAIN, GZIP, SNAPPY, LZ4, ZSTD, LEGACY, CONTROL, ABORTED = range(8)
"""The kinds of batch. The first five are Kafka's codec numbers."""
BAD_LENGTH, BAD_FORMAT, BAD_CHECKSUM, BAD_CODEC, BAD_OFFSETS, BAD_RECORD, BAD_NAME, TOO_MANY = range(-8, 0)
"""Faults, which take the place of a kind."""
BATCH_WIDTH, RESULT_WIDTH = 11, 6
PART, KIND, BEGIN, END, BASE, LAST, COUNT, TIME, IS_APPEND_TIME, EPOCH, PRODUCER = range(BATCH_WIDTH)
"""The columns of the table of batches. BEGIN and END enclose the records. PRODUCER is -1 outside transactions."""
MIN_BATCH_BYTES, MIN_RECORD_BYTES = 26, 7
MAX_RECORDS = 1 << 22
"""The most records in one batch. Their rows take about as much memory as the largest decompressed batch."""
MAX_OFFSET = 1 << 62
