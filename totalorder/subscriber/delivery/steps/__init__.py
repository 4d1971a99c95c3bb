"""The collaborators of `DeliveryMachine`. Each carries out one step, and none calls the machine.

    grants ─► GrantFollower ─► upcoming sets ─► SetSwitcher ─► Switched, Finished
           └► LossNotices ────────────────────────┐
    stamps ─► StampIntake ─► OrderCursor.order ───┴► Deliverer ───► Deliveries, DeliverLost, DeliverCompacted

`Lifecycle` has the machine's state, and `OrderCursor` the point that delivery has reached. A step appends its effects
to `effects`, and builds the error for inconsistent input with `contradicts`.
"""
