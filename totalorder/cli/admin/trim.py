"""`totalorder trim`: deletes old records from a domain's control topic."""

import math
import time
from typing import Annotated

import typer

from totalorder.cli.options import (
    DEFAULT_BOOTSTRAP_SERVERS,
    DEFAULT_DOMAIN,
    BootstrapServers,
    Domain,
    Json,
    Kafka,
    json_line,
    kafka_settings,
    option,
)
from totalorder.errors import SettingsError

_HELP = """Delete the old requests on a domain's control topic that a snapshot covers. The sequencer may be running.

Afterwards, a lost checkpoint can be recovered only from a snapshot.
"""


def register(app: typer.Typer) -> None:
    """Add the command."""
    app.command("trim", short_help="Delete old requests from a domain's control topic.", help=_HELP)(run)


def run(
    keep_days: Annotated[
        float, option("--keep-days", "Keep all requests of this many days.", min=0, max=36_500)
    ] = 14.0,
    check: Annotated[bool, option("--check", "Only report what would be deleted.")] = False,
    domain: Domain = DEFAULT_DOMAIN,
    bootstrap_servers: BootstrapServers = DEFAULT_BOOTSTRAP_SERVERS,
    kafka: Kafka = None,
    as_json: Json = False,
) -> None:
    """Trims the topic and prints the result."""
    if math.isnan(keep_days):
        raise SettingsError("Invalid number: --keep-days cannot be nan", remedy="Give a number of days")

    from totalorder.config import make_settings
    from totalorder.streaming.driver.trimming import trim_control

    connection = {"domain": domain, "bootstrap_servers": bootstrap_servers, "kafka": kafka_settings(kafka)}
    settings = make_settings(topic_pattern="none", checkpoint_dir="none", **connection)
    trim = trim_control(settings, before_ms=round(1000 * (time.time() - 86_400 * keep_days)), check=check)
    deleted, kept = trim.after - trim.before, trim.end - trim.after
    if as_json:
        print(json_line({"deleted": deleted, "kept": kept, "first_offset": trim.after, "check": check}))
    else:
        verb = "Would delete" if check else "Deleted"
        print(
            f"{verb} {deleted:,} records of {settings.own_topics.control}, keeping {kept:,} from offset {trim.after}."
        )
