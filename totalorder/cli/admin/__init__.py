"""Commands for operators that need no Spark: a local broker, topics, signing keys and inspection of stamps."""
