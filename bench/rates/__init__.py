"""The benchmark of each way of reading: its latency, CPU time and memory."""
