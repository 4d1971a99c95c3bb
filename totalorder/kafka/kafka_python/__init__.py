"""Clients and the transport that are built on kafka-python, the default client.

`clients` creates consumers, producers and admin clients from Java-style settings. `transport` and `consumer` serve a
subscriber; `ranges` and `writer` serve the job's driver. `decompression` bounds the memory of a record batch.
"""
