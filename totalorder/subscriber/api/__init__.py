"""The classes that applications call: Subscriber, AsyncSubscriber and Reader.

Each validates its arguments, admits one call at a time (`call_guard`) and delegates to a session. The package
`handlers` implements `run()`, through `handler_host` and `internals`. `dead_letter` writes the events that it parks.
"""
