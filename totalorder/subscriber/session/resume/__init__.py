"""Finds where a process starts. `session.startup` has the procedure.

`start_plan` decides, `start_points` searches the stamps, and `group_start` adds a consumer group's offsets. An existing
live id can resume before the job has granted it (docs/adr/0065): `prediction` has those rules, without I/O, and
`early_start` sends the request.
"""
