"""A minimal Kafka client for ListOffsets and Metadata requests.

The job samples end offsets every few milliseconds, which costs too much CPU with a general client. `protocol` encodes
each request once and decodes responses into arrays, `connection` sends them, and `client` adds retries.
"""
