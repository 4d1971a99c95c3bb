"""What a service stores besides the application's rows (docs/adr/0093).

| Module | Job |
|---|---|
| `own_tables`, `wholeness` | The service's tables and counters, and the check that a copy has all of them |
| `own_topic` | The service's messages, such as ticks and switches |
| `requests` | The ids that make a request take effect once |
| `timers` | The timers that handlers set, as rows |
| `outbox`, `progress` | The outputs that handlers publish, and the number of the last one that is in Kafka |
| `kept` | The events that were dropped without a caller |
"""
