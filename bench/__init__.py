"""Benchmarks: ratios within one run, from one seed (docs/performance/README.md). `totalorder bench NAME`."""
