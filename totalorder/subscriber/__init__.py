"""The subscriber library: delivers the events of any set of topics in the order that all subscribers share.

    with Subscriber(["orders", "payments"], id="billing", domain="shop", live=True, initial="earliest") as subscriber:
        subscriber.run(handle)

`api` has the classes that applications call. Each polls a source. That of a domain drives a `session`, which uses
`fetch` to read stamps and events from Kafka and passes them to a pure state machine: `delivery` for a Subscriber,
`reading` for a Reader. The machine decides which event comes next. `live` delivers events before their stamps,
`handlers` implements `run`, `positions` saves progress, and `monitoring` produces logs, callbacks and metrics.

One *polling thread* drives the session. It is the caller's thread, or a dedicated one for `AsyncSubscriber` and
`AsyncReader`. Handlers run in the caller's thread or event loop, or with `concurrency` in workers. Background threads
watch the handlers, fetch end offsets for `sync`, write the heartbeats for `standby`, and commit to a consumer `group`.
docs/internals/architecture.md shows the threads, and follows an event through them.
"""

import lazy_loader

__getattr__, __dir__, __all__ = lazy_loader.attach_stub(__name__, __file__)
