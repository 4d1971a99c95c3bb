"""The pure core of an edge group: it has no clock, socket or hidden randomness.

`member.Member` takes messages and rounds and returns the messages to send. It combines four parts:

- `log.EventLog` keeps a gapless prefix of each source in a `store.Store`, so one vector describes all that it has.
- `order.OrderQueue` holds events for some rounds and releases them by place.
- `repair.Repair` fetches what is missing, and holds delivery back while something is known to be missing.
- `membership.Membership` tracks which peers are alive. No guarantee depends on it being right.

All durations are counted in the member's own rounds, so a stall or a wrong clock cannot make a timeout expire.
"""
