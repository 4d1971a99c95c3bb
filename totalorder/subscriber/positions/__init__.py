"""Saves what a subscriber has acknowledged.

`PositionCommitter` writes receipts before the position that acknowledges them. Positions go to Kafka (`kafka_log`)
and, optionally, to the application's database (`store`, `sqlite`, `sqlalchemy`); `store_sync` keeps the two consistent.
"""
