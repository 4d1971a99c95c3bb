"""Starts, watches and stops Spark, for both the sequencer job and the lineage job.

`session` starts a session with the project's settings, after `environment`, `host` and `storage` have checked that it
can run. `submitted` sets up a JVM that spark-submit started. `watchdog` detects a hung JVM or worker, and
`worker_errors` carries errors from workers to the driver.
"""
