"""Runs a relay as the main job of a process: the event loop, signals, the log and the limit on open files."""

import asyncio
import gc
import logging
import resource
import signal
from collections.abc import Awaitable, Callable

import uvloop

from totalorder.common.text import LOG_TIME
from totalorder.relay.server.relay import MAX_IDLE_CONNECTIONS, Relay

_LOG = logging.getLogger("totalorder.relay")
_OTHER_FILES = 1_024


def run_relay(create: Callable[[], Awaitable[Relay]], on_ready: Callable[[Relay], None], *, max_clients: int) -> None:
    """Run a relay until SIGINT or until it has drained after SIGTERM, and then send its clients elsewhere."""
    handler = logging.StreamHandler()
    handler.setFormatter(logging.Formatter("%(asctime)s %(levelname)s %(message)s", LOG_TIME))
    logging.getLogger("totalorder").addHandler(handler)
    logging.getLogger("totalorder.subscriber").addFilter(_is_worth_logging)
    _LOG.setLevel(logging.INFO)
    _raise_file_limit(max_clients + MAX_IDLE_CONNECTIONS + _OTHER_FILES)

    async def main() -> None:
        async with await create() as relay:
            asyncio.get_running_loop().add_signal_handler(signal.SIGINT, relay.stop)
            asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, relay.drain)
            gc.freeze()  # The imported modules need not be scanned again, which shortens the collector's pauses.
            on_ready(relay)
            await relay.serve()

    uvloop.run(main())


def _is_worth_logging(record: logging.LogRecord) -> bool:
    """Drop the messages from the relay's Readers that any client could otherwise cause at will.

    The relay reports errors itself. The warning about a compacted topic would repeat for each client that requests it.
    """
    return record.levelno < logging.ERROR and record.funcName != "is_compacted"


def _raise_file_limit(needed: int) -> None:
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if soft != resource.RLIM_INFINITY and soft < needed:
        allowed = needed if hard == resource.RLIM_INFINITY else min(needed, hard)
        resource.setrlimit(resource.RLIMIT_NOFILE, (allowed, hard))
        if allowed < needed:
            _LOG.warning("The limit of %d open files is too low for --max-clients; raise it to %d", allowed, needed)
