"""Reads a TimedReader's runs as single events."""

from totalorder.sites.session.runs import TimedRun


def poll_timed(reader, timeout_s, max_events=1_000):
    """Return the next items, each after its slice time."""
    found = []
    for each in reader.poll_runs(timeout_s, max_events):
        found += zip(each.times_ms, each.events, strict=True) if isinstance(each, TimedRun) else [each]
    return found
