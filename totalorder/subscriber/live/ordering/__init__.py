"""The live machine, which is pure. It follows the slices, collects the records of each and orders them.

It stops at a slice that only the stamps can order, and continues once a checkpoint shows that they have passed it.
"""
