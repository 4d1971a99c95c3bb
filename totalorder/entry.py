"""The way into the command `totalorder`: from here on Ctrl-C ends it without a word, amid imports too."""

import signal

from totalorder.interrupts import end_at_once


def main() -> None:
    """See totalorder.cli.app, which is imported here only: that takes a while."""
    signal.signal(signal.SIGINT, end_at_once)
    from totalorder.cli.app import main as run

    run()
