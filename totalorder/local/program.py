"""A worker for `Processes` that replaces itself with another program."""

import os

from totalorder.local.link import Link

if __name__ == "__main__":
    spec = Link().spec
    if user := spec["user"]:
        os.setgroups([])
        os.setgid(user[1])
        os.setuid(user[0])
        os.chdir("/")
    os.execve(spec["command"][0], spec["command"], {**os.environ, **spec["environment"]})
