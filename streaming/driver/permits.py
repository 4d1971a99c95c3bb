"""Permits each batch that Spark has logged, unless another driver has taken over (`checkpoint.runs`).

The source requests the permit before Spark runs a task. Its process cannot reach the checkpoint's file system.
"""

from contextlib import suppress

from totalorder.jobs.spark.worker_errors import explained
from totalorder.streaming.checkpoint.mailbox import PERMIT, PERMIT_REQUEST, SourceMailbox
from totalorder.streaming.checkpoint.runs import OwnRun


def serve(run: OwnRun, mailbox: SourceMailbox) -> None:
    """Responds to the source's requests until its mailbox is removed."""
    with suppress(OSError):
        while mailbox.folder.exists():
            if (request := mailbox.take(PERMIT_REQUEST)) is not None:
                mailbox.put(PERMIT, (request[0], _objections(run)))


def _objections(run: OwnRun) -> list[bytes]:
    try:
        run.confirm()
    except Exception as error:
        return [explained(error, "the sequencer").what.encode()]
    return []
