"""A seeded simulation of a service's replicas around the real `Agreement`, without threads, I/O or a real clock."""
