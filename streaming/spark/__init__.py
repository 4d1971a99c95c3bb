"""Starts, watches and stops Spark, for both the sequencer job and the lineage job.

`environment` and `session` start a session with the project's settings. `watchdog` detects a hung JVM or worker, and
`worker_errors` carries errors from workers to the driver. `state_calls` and `stateful_frames` replace pyspark
internals.
"""
