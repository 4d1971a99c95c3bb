"""The driver's tasks before and alongside the Spark query.

`preflight` decides whether the job may start, from facts that `startup` collects. `claims` makes sure that one job owns
the domain. While the job runs, `snapshots` saves its state to Kafka and `batch_log` logs progress.
"""
