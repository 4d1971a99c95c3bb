"""Services whose replicas are equal by construction (docs/adr/0092).

The rule is that tables and results are a function of the ordered events alone. They do not depend on batch limits,
crashes, takeovers, the machine or the date.

| Module | Job |
|---|---|
| `service` | The public `Service`: its settings, lifespan, `submit` and `sync` |
| `worker/` | The threads of one process: restarts, transactions, publishing, and the callers that wait |
| `batch`, `prefetch` | Apply a batch's events in memory, and guess which rows they need |
| `handlers`, `requests` | A handler's payload and result, and the ids that make a request take effect once |
| `state` | What a handler sees: the changes of one event |
| `rows/` | The application's models, and the rows of one transaction |
"""

from totalorder.extras import require

require("sqlalchemy", "A Service")
