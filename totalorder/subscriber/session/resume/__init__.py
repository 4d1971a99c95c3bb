"""Lets an existing live id resume before the job has granted it (docs/adr/0065).

`prediction` has the rules, without I/O. `early_start` sends the request and finds where to resume.
"""
