"""Replaces this process with a `totalorder` command. The demo sends the arguments, and the output goes to its log."""

import os
import sys

from totalorder.local.link import Link

if __name__ == "__main__":
    os.execv(sys.executable, [sys.executable, "-m", "totalorder.cli", sys.argv[1], *Link().spec["arguments"]])
