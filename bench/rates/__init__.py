"""The benchmark of reading at high rates. `bench latency` and `bench partitions` share its producer and readers."""
