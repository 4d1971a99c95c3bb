"""Runs a `totalorder` command as a process of the benchmark: `python -m totalorder.bench.rates.worker COMMAND`."""

import sys

from totalorder.cli.app import main
from totalorder.demo.link import Link

if __name__ == "__main__":
    main([sys.argv[1], *Link().spec["arguments"]])
