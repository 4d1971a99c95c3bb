"""Services whose replicas are equal by construction (docs/adr/0092).

The rule is that tables and results are a function of the ordered events alone. They do not depend on batch limits,
crashes, takeovers, the machine or the date.

| Module | Job |
|---|---|
| `service`, `settings` | The public `Service`: its arguments, lifespan, `submit` and `sync` |
| `background`, `blocking` | A worker in a thread that survives forks, and the calls for code without asyncio |
| `worker/` | The threads of one process: restarts, transactions, publishing, ticks, outputs and waiting callers |
| `program` | What the application's code declares: handlers, timers, outputs and rules |
| `batches/` | Apply the events, ticks and switches of one transaction |
| `handlers`, `requests` | A handler's payload and result, and the ids that make a request take effect once |
| `state`, `open_rows`, `run` | What a handler sees: the changes of one event. `scratch` is a State for tests. |
| `sessions/` | The same on a real SQLAlchemy Session |
| `rows/` | The application's models, and the rows of one transaction |
| `own_tables` | The service's tables for requests, counters, timers and the outbox |
| `own_topic` | The service's messages, such as ticks and switches |
| `timers` | The timers that handlers set, as rows |
| `outbox`, `progress` | The outputs that handlers publish, and the number of the last one that is in Kafka |
| `digests` | The 32 bits for each event by which the audits compare replicas |
| `comparison/` | Compares the replicas' tables at one point of the order, and has the operator's commands |

docs/adr/0093 explains the last five rows. docs/internals/architecture.md follows a request through these modules.
"""

from totalorder.extras import require

require("sqlalchemy", "A Service")
