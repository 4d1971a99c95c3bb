"""The parts that the benchmarks share. docs/performance/README.md says which one does what."""
