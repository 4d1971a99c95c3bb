"""Loops over integer columns that subscribers run for every event, compiled at installation (docs/adr/0064).

The jobs do not use them, so an executor that has only the Python sources loses no speed.
"""
