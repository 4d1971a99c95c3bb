"""Lets several processes share a subscriber id, so that one delivers while the others wait (docs/adr/0044).

The processes elect the active one through records on the id's partition of `<domain>.positions`. `election` has the
format and the rules, without a clock or I/O. `turn` waits until this process is elected, and then writes its heartbeats
from a thread.

A standby's `sync` goes from its `forwarder` to the active process's `responder` (docs/adr/0062). `messages` has their
format, and `channel` carries them on the same partition. `exported` sends the same requests from a service to the
export whose topic it reads (docs/adr/0083). Both build on `requester`. `same_database` finds a standby on a copy.

The election only decides when a process subscribes. If two believe that they are active, the later grant fences the
other process, as it does without standbys.
"""
