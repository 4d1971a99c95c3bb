"""Sites: one order over several Kafka clusters, or over several domains in one cluster.

A site is a domain with its own sequencer job. A federation is a list of sites with fixed ranks, and its order is by
(slice time, rank of the site, order within the site). No site takes part in ordering another site's events. Each
subscriber reads its sites directly and merges them, so a subscriber of one site never waits for the others.

- `federation` reads `sites.toml`.
- `core/` is pure: the merge, positions, seals and the saved state of a subscriber id.
- `session/` connects the core to Kafka, with threads for each site, because any site may be unreachable.
- `reading` and `subscribing` have the sources of `Reader(federation=...)` and `Subscriber(federation=...)`.
- `admin` implements `totalorder sites`, `clocks` keeps the samplers' clocks together, and `audit` checks the lineage.
- `coverage` decides what that audit could not check, and `status` finds a federation's ids for `totalorder status`.

See docs/guides/sites.md and docs/adr/0040-sites.md.
"""
