"""Generated schemas and workloads, which go through real Debezium into a replica."""
