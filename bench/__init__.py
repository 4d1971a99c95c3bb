"""The benchmarks that `totalorder bench NAME` runs.

Each sub-package has a `command` module whose `run` function takes a `Request` and returns an `Outcome` (`outcome.py`).
Workloads are seeded, and speeds are compared as ratios within one run. The results are in docs/performance/README.md.
"""
