"""The roles of the processes of change data capture; `totalorder.demo.worker` describes how they are run."""

import os
import sys
from collections.abc import Callable

from totalorder.demo.link import Link


def program(demo: Link) -> None:
    """Replaces this process with `command`. `user`, if given, is the user id and group id to run it with."""
    if user := demo.spec.get("user"):
        os.setgroups([])
        os.setgid(user[1])
        os.setuid(user[0])
        os.chdir("/")
    command = demo.spec["command"]
    os.execve(command[0], command, {**os.environ, **demo.spec.get("environment", {})})


ROLES: dict[str, Callable[[Link], None]] = {"program": program}

if __name__ == "__main__":
    ROLES[sys.argv[1]](Link())
