"""The program that downloads the jars in advance, such as for a container image."""

import sys

from totalorder.errors import EnvironmentProblem
from totalorder.local.jars import NEEDED, jar_paths


def main() -> None:
    """`python -m totalorder.jars SET…`: fetch and check the sets named (default: all that this installation uses)."""
    try:
        for jar_set in sys.argv[1:] or NEEDED:
            jar_paths(jar_set)
    except EnvironmentProblem as error:
        sys.exit(f"totalorder: {error}")


if __name__ == "__main__":
    main()
