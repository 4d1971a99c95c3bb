"""What the sequencer job and the lineage job share. Importing it checks pyspark's version.

`spark` starts and watches a session, `storage` writes and locks files, `topics` inspects and creates Kafka topics, and
`reading` reads exact ranges of events.
"""

from totalorder.jobs.spark.environment import check_pyspark
from totalorder.jobs.spark.host import keep_kernels

check_pyspark()
keep_kernels()  # numba reads its settings when it is first imported.
