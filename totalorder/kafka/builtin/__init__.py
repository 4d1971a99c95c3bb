"""The default Transport, on our own fetch loop. kafka-python only opens its connections and logs in."""
