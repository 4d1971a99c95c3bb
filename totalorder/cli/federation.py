"""What `--federation` adds to the commands `subscribe`, `read`, `sequence` and `sample`."""

import json
import logging
from contextlib import AbstractContextManager, nullcontext
from typing import Annotated, Any

from totalorder.cli import options
from totalorder.cli.options import option
from totalorder.errors import SettingsError

Federation = Annotated[
    str | None,
    option(
        "--federation FILE",
        "Read the sites of this federation file in one order, instead of one domain. Name topics as SITE/TOPIC.",
    ),
]
MaxWait = Annotated[
    int | None,
    option(
        "--max-wait-ms",
        "Wait only this long for a site, or with --live for a partition, and tag its late events.",
        min=1,
    ),
]
Home = Annotated[
    str | None, option("--home SITE", "With --federation: the site that stores the position. Use a near one.")
]
Clocks = Annotated[
    str | None,
    option("--federation FILE", "Keep this site's clock up with the other sites of this file.  [default: none]"),
]
SiteName = Annotated[
    str | None,
    option("--site NAME", "With --federation: this site's name, if others have the same domain.  [default: none]"),
]


def source_of(federation: str | None, arguments: dict[str, Any]) -> dict[str, Any]:
    """Returns the arguments of a Subscriber or Reader that say where to read. Warns of options without effect.

    `arguments` are those of the command's `Connection`.
    """
    if federation is None:
        return arguments
    for flag, value, default in (
        ("--domain", arguments["domain"], options.DEFAULT_DOMAIN),
        ("--bootstrap-servers", arguments["bootstrap_servers"], options.DEFAULT_BOOTSTRAP_SERVERS),
    ):
        if value != default:
            logging.getLogger("totalorder.subscriber").warning(
                "%s %s has no effect with --federation, because the file names each site's domain and brokers. "
                "To read from one site, name the topics as SITE/TOPIC",
                flag,
                value,
            )
    return {"federation": federation, "kafka": arguments["kafka"] or None}


def describe(federation: str | None, connection: options.Connection) -> str:
    """Returns the domain or federation in words."""
    domain = f"domain {connection.domain} on {connection.bootstrap_servers}"
    return domain if federation is None else f"the sites in {federation}"


def place_of(flag: str, given: str, *words: str) -> Any:
    """Parses like `options.place_of`, and also the position of a federation."""
    if "@" not in given:
        return options.place_of(flag, given, *words)
    from totalorder.sites.core.position import FederationPosition

    return FederationPosition.parse(given.strip())


def with_site(line: str, event: Any, *, as_json: bool) -> str:
    """Adds the site to the line of an event that has one."""
    if (site := getattr(event, "site", None)) is None:
        return line
    if as_json:
        return json.dumps({"site": site, "time_ms": event.time_ms, **json.loads(line)}, ensure_ascii=False)
    return f"{site:<5} {line}"


def following_clocks(federation: str | None, domain: str, site: str | None) -> AbstractContextManager[None]:
    """Returns a context in which the domain's clock keeps up with those of the federation's other sites."""
    if federation is None:
        if site is not None:
            raise SettingsError("--site needs --federation", remedy="Add --federation FILE")
        return nullcontext()
    from totalorder.sites import clocks

    return clocks.following_clocks(federation, domain, site)
