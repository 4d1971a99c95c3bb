"""Checks that every node of a job can reach the directory in which the job stores its state."""

import os
import re

from totalorder.errors import SettingsError

_ONE_SLASH = re.compile(r"([a-z][a-z0-9+.-]+):/(?!/)")


def check_location(setting: str, location: str, master: str) -> None:
    """Raises SettingsError if `location`, the value of `setting`, cannot work with this Spark master."""
    if "://" in location:
        return
    if (uri := _ONE_SLASH.match(location)) and not os.path.exists(location):
        raise SettingsError(
            f"Invalid {setting}: {location} would be a local directory inside one named '{uri[1]}:'",
            remedy=f"Write a URI as {uri[1]}:///{location[uri.end() :]} or {uri[1]}://HOST/PATH",
        )
    if not master.startswith("local"):  # The executors of local-cluster[…] run on this machine too.
        raise SettingsError(
            f"Local directory with a cluster master: {setting} is {location} and the master is {master}, so each node "
            "would write to its own disk",
            remedy="Use the URI of a shared store, such as hdfs:///… or s3a://…. If every node mounts this directory "
            f"at the same path, write file://{os.path.abspath(location)}",
        )
