"""`totalorder edge demo`: eight members on loopback, with packet loss, a network split and a killed gateway.

`cluster` starts each member as a process, whose program is `member`. Members append what they publish and deliver to
a `history` file, `topic` reads Kafka, and `check` judges both. `run` is the script of the demo.
`totalorder bench edge` uses the same processes and checks.
"""
