"""The benchmark of restarts, and of the job's trigger."""
