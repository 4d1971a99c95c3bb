"""The classes that applications call: Subscriber, AsyncSubscriber and Reader.

Each validates its arguments, admits one call at a time (`call_guard`) and delegates to a session. `handler_loop` and
the package `handlers` implement `run()`; `failure_policy` decides whether a failed event is retried, parked
(`dead_letter`) or raised.
"""
