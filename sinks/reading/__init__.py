"""Reads Kafka for the lineage job.

`source` reads the internal topics, and `events` the stamped events. `history` notices that Kafka was restored, and
`damage` handles truncated and corrupt event partitions.
"""
