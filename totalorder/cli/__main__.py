"""Makes `python -m totalorder.cli` run the `totalorder` command."""

from totalorder.entry import main

main()
