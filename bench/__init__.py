"""The benchmarks that `totalorder bench NAME` runs.

Each sub-package has a `command` module whose `run` function takes a `Request` and returns an `Outcome`. They share
`harness`. Workloads are seeded, and speeds are compared as ratios within one run. See docs/performance/README.md.
"""
