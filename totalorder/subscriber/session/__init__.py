"""One process's subscription: start-up, lease, fencing and shutdown.

`Session` drives a delivery machine from the caller's thread. `startup` resumes from the saved position, and
`subscription` keeps the grant and its lease. Before an event is delivered, `reservations` records that it may be
delivered and `ownership` checks that no other process has taken over the id. `ReaderSession` is the read-only variant.
"""
