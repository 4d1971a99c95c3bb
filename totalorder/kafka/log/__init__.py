"""Reads and appends to the domain's internal topics, for the job's driver, the samplers and the commands."""
