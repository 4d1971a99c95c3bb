"""The lineage job's entry point for spark-submit: `spark-submit sinks/job.py --config conf/lineage.toml`.

It takes the same flags as `totalorder lineage`. spark-submit passes signals to the JVM instead of Python, so only
`totalorder lineage` shuts down gracefully. Any kind of stop is safe, because the job resumes from the tables.
"""

import sys

from totalorder.cli.app import run

if __name__ == "__main__":
    run(["lineage", *sys.argv[1:]])
