"""The parts that are built on kafka-python: logins, administration, and its own consumers and producers.

`clients` creates consumers, producers and admin clients from Java-style settings.
"""
