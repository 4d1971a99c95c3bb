"""Logs, callbacks and metrics of a subscriber.

`Monitor` decides what to report and how often, from times that it is given. `Reporter` writes that to the log and
queues the callbacks. `topic_checks` detects mistyped topics and events that no sequencer stamps.
"""
