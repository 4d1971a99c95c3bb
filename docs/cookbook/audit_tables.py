"""Audits the lineage tables with Delta's Python API: does each delivery match a stamped event?

    pip install "totalorder[spark,delta]"
    python audit_tables.py ./lineage

It exits with 1 if one does not, or if there are no deliveries. Run it after the lineage job has caught up. `totalorder
audit` checks much more; this program is a starting point for rules of your own.
"""

import argparse
import sys
from pathlib import Path

from pyspark.sql import SparkSession


def audit(spark: SparkSession, root: str) -> bool:
    """Prints the result and returns whether the audit has passed."""
    from delta import DeltaTable

    events, deliveries = (DeltaTable.forPath(spark, f"{root}/{name}").toDF() for name in ("events", "deliveries"))
    checked = deliveries.count()
    unstamped = deliveries.join(events, ["g", "topic", "n"], "anti").count()
    print(f"{checked} deliveries, {unstamped} without a stamp")
    return checked > 0 and unstamped == 0


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("tables", type=Path)
    given = parser.parse_args()
    from delta import configure_spark_with_delta_pip

    builder = SparkSession.builder.config("spark.sql.extensions", "io.delta.sql.DeltaSparkSessionExtension")
    builder.config("spark.sql.catalog.spark_catalog", "org.apache.spark.sql.delta.catalog.DeltaCatalog")
    sys.exit(not audit(configure_spark_with_delta_pip(builder).getOrCreate(), str(given.tables.absolute())))
