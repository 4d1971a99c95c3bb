"""Files on a local disk or a Hadoop file system, and the locks that protect checkpoints and commits."""
