"""Records a domain's lineage in Delta tables, and audits those tables.

The lineage job (`runner`) is a Spark streaming query over the domain's cuts, stamps, grants and receipts topics.
`decode` converts their records to rows, `writer` removes duplicates, and `tables` appends them to the tables that
`schema` defines. The tables also serve as the job's checkpoint. `audit` runs SQL queries over them to verify the order.
"""

import totalorder.jobs  # noqa: F401 (checks pyspark's version)
