"""Commands that run Spark: the sequencer, recovery, lineage, audits and SQL. `options` holds their shared flags."""
