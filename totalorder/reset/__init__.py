"""Moves a stopped subscriber to another point in the order: `totalorder subscriptions reset` (docs/adr/0077).

`logs` and `facts` read, `plan` decides, and `procedure` applies the plan. `receipts` records it for the lineage tables.
"""
