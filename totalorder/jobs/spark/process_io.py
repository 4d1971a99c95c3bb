"""Logging, signals and exit of a process that runs a Spark job."""

import logging
import os
import signal
import sys
from collections.abc import Callable
from types import FrameType
from typing import NoReturn

import structlog

from totalorder.errors import Error


def end_process(error: Error) -> NoReturn:
    """Prints the error and exits from any thread. The main thread may be stuck in a call that never returns."""
    sys.stderr.write(f"totalorder: {error}\n")
    sys.stderr.flush()
    os._exit(1)


def listen(request_stop: Callable[[], None]) -> None:
    """Installs handlers that log SIGTERM and SIGINT and request a stop."""

    def stop(number: int, _frame: FrameType | None) -> None:
        structlog.get_logger().info("stopping", signal=signal.Signals(number).name)
        request_stop()

    for number in (signal.SIGTERM, signal.SIGINT):
        signal.signal(number, stop)


def configure_logging(log_format: str) -> None:
    """Sends log lines to stderr, as readable text or as JSON."""
    logging.getLogger().addHandler(logging.NullHandler())  # py4j would print tracebacks for errors reported elsewhere.
    shared: list[structlog.typing.Processor] = [
        structlog.stdlib.add_log_level,
        structlog.processors.TimeStamper(fmt="iso", utc=True),
    ]
    if log_format == "json":
        shared.append(structlog.processors.JSONRenderer())
    else:
        shared.append(structlog.dev.ConsoleRenderer(colors=sys.stderr.isatty(), sort_keys=False))
    structlog.configure(
        processors=shared,
        wrapper_class=structlog.make_filtering_bound_logger(logging.INFO),
        # Look up stderr for each logger, because a program that calls commands as functions may replace it.
        logger_factory=lambda *_: structlog.PrintLogger(sys.stderr),
    )
