"""The formats shared by the sequencer, subscribers and lineage job: topic names, limits and record encodings.

The package does no I/O. Every decoder treats its input as untrusted and checks sizes before it allocates memory
(`safe_json`, `limits`). docs/reference/formats.md specifies the formats.
"""
