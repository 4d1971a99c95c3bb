"""Entry point for spark-submit: `spark-submit streaming/job.py --config conf/local.toml`.

It accepts the flags of `totalorder sequence`. spark-submit sends signals to the JVM and not to Python, so only
`totalorder sequence` shuts down gracefully. An abrupt stop is still safe, because the interrupted batch runs again.
With a local master, the job listens only on loopback unless `spark.driver.host`, `spark.driver.bindAddress` or
SPARK_LOCAL_IP is set.
"""

import sys

from totalorder.cli.app import run

if __name__ == "__main__":
    run(["sequence", *sys.argv[1:]])
