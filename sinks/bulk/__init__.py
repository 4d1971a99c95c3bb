"""Writes large amounts of stamps and receipts on the executors (docs/adr/0049).

`plan` divides the compact Kafka records into tasks, and `rows` expands a task into table rows. Neither uses Spark.
`executors` runs the tasks and commits their files.
"""
