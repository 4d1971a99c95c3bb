"""`totalorder bench relay`: real relay processes and real sockets on loopback.

Each relay runs in a process of its own, and all clients run in the benchmark's process. Relays
read a synthetic feed whose events depend only on the time, so that no broker or Spark job competes for the CPUs.

feed       the schedule of batches, and the feed that follows it
processes  child processes, and their CPU time and memory
servers    a single relay, and a relay in a mesh
clients    many light clients that count events and note when they arrive
fanout     deliveries per CPU-second, latency and memory per client
failover   resuming after a relay dies, and repairing a tree
"""
