"""What the job stores in and beside Spark's checkpoint, and how it is read.

`offset_log` is the entry in Spark's write-ahead log, and `domain_record` is `domain.json`; both are stored formats.
`directory` inspects a checkpoint.
"""
