"""The entry point of the `totalorder` command. From here on, Ctrl-C exits silently, even during imports."""

import signal

from totalorder.common.interrupts import end_at_once


def main() -> None:
    """Installs the Ctrl-C handler, then imports and runs totalorder.cli.app, which is slow to import."""
    signal.signal(signal.SIGINT, end_at_once)
    from totalorder.cli.app import run

    run()
