"""Ordered topics: writes the total order to an ordinary Kafka topic, for any client (docs/adr/0051).

The public interface is the command `totalorder export`, and the records that it writes.
"""
