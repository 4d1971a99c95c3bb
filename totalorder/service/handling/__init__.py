"""One call of a handler.

| Module | Job |
|---|---|
| `handlers`, `schemas` | A handler's payload and result |
| `state`, `open_rows` | What a handler sees: the changes of one event |
| `run` | What those need of the loop that calls the handlers |
| `digests` | The 32 bits for each event by which replicas are compared |
"""
