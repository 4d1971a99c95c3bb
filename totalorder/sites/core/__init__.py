"""The pure core of a federation. It has no clock, I/O or randomness.

`merge` orders the events of several sites. `membership` folds the records that list the sites and seal them, `schedule`
says which topics count at which time, `position` is a point in the merged order, and `saved` is the record in which a
subscriber id keeps all of that. `clock` decides when a site must catch up with the clock of another.
"""
