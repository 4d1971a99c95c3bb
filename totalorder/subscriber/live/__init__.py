"""Live delivery: the final order from the slice log, before the stamps arrive (see docs/adr/0047).

It runs above an ordinary session, which still reads stamps, holds the id, writes receipts and saves the position. Both
produce the same sequence of events, and the application gets each event from whichever has it first.

- `machine` is pure. It follows the slices, collects the records of each and orders them. It stops at a slice that only
  the stamps can order, and continues once `checkpoints` shows that the stamps have passed that slice.
- `ledger` is pure. It compares each stamped event with what was delivered live, and holds an acknowledgement back until
  its event is confirmed.
- `places` is pure. It gives each delivery its LivePosition.
- `feed` reads the slice log, the control topic and the event partitions through a second transport.
- `session` joins these to the stamped session; `subscribing` and `reading` add what a Subscriber or a Reader needs.
"""
