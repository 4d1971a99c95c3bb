"""A worker for `Processes` whose role is a `totalorder` command. It exits when its parent does."""

import sys

from totalorder.cli.app import main
from totalorder.local.link import Link

if __name__ == "__main__":
    main([sys.argv[1], *Link().spec["arguments"]])
