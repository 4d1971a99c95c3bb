"""The parts that the benchmarks share.

- Start a broker and a domain: `cluster` runs Spark in this process, and `deployment` runs `totalorder` commands.
- Run and wait for processes: `worker`, `lifecycle`
- Publish and read: `load`, `java_producer`, `readers`, `stamps`, `topics`
- Measure: `latency`, `batches`, `usage`
- Report: `outcome`, `plots`
"""
