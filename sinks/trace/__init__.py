"""Answers what happened to an event, for `totalorder trace` (docs/operations/trace.md).

`search` describes the events to find, `lookup` reads their rows from the tables, and `timeline` decides what those
rows say about each subscriber.
"""
