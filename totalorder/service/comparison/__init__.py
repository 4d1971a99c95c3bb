"""Compares the tables of a service's replicas at one point of the order, while they continue to serve."""
