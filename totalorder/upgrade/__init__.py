"""Converts a domain that the first release stored to the current formats. Only `totalorder upgrade` imports it.

The first release identified an event topic by its name alone, and it had neither cuts nor snapshots. Its order is that
of a current batch with a single slice, so a conversion changes no `g`, `n` or batch number (docs/adr/0041).

`procedure` runs the steps and records its progress in the `journal`. The pure modules are `formats`, which decodes the
old records, and `conversion`, which turns whole logs into current ones. `checkpoint` reads the old state through Spark
and installs the new checkpoint, `logs` rewrites the Kafka topics, and `tables` rewrites the lineage tables.

Kafka cannot change a record. The converted records are therefore appended to the same topics and read back, and only
then are the old ones deleted. A snapshot of the converted state lets `recover` build the new checkpoint.
"""
