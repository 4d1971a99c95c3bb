"""Clients and the transport that are built on librdkafka, through confluent-kafka.

`config` translates Java-style settings. `transport` and `consumer` serve a subscriber with `client="confluent"`.
`producer`, `ffi` and `ffi_columns` serve the job. Only the job may import `ffi_columns`, because it loads numba.
"""
