"""A bank on `Service`, compared with the same bank on `run`, on a plain consumer and without Kafka."""
