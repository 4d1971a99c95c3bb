"""Logs, callbacks and metrics of a subscriber.

`Monitor` reports waits and stalls, from times that it is given. `Reporter` extends it with a session's grants, changes
and losses. `topic_checks` detects mistyped topics and events that no sequencer stamps. `slow_saves` detects a
subscriber that stays behind because it saves every `ack`.
"""
