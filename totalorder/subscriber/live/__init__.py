"""Live delivery: the final order from the slice log, before the stamps arrive (see docs/adr/0047).

It runs above an ordinary session, which still reads stamps, holds the id, writes receipts and saves the position. Both
produce the same sequence of events, and the application gets each event from whichever has it first.

- `feed` reads the slice log, the control topic and the event partitions through a second transport, for `ordering`.
- `ledger` and `unconfirmed` remember what was delivered live, and hold an acknowledgement back until `confirmation` has
  found the event's stamp.
- `places` gives each delivery its LivePosition, and `output` passes it to the application.
- `monitor` reports when delivery is not live, and `late_limit` stops waiting for a partition if the user allows that.
- `session` joins these, and its `states` say which side it reads. `subscribing` and `reading` add what a Subscriber or
  a Reader needs.
"""
