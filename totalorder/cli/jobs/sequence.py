"""`totalorder sequence`: runs the sequencer job in the foreground."""

import sys
from pathlib import Path
from typing import Annotated, Any

import typer

from totalorder.cli.federation import Clocks, SiteName, following_clocks
from totalorder.cli.jobs.options import SEQUENCER, SERVICE, ConfigFile, command_of, given_flags, shared_options
from totalorder.cli.options import option
from totalorder.common.interrupts import interrupts_kept

_HELP = """Run the sequencer job until Ctrl-C. It is safe to stop or kill it at any time.

\b
totalorder sequence -d shop --topics orders,payments \\
    --checkpoint-dir state --trigger-ms auto

Each setting can also be given in the --config file (checkpoint_dir = "…") or as an environment variable with the prefix
TOTALORDER_ (TOTALORDER_CHECKPOINT_DIR=…). Flags override the environment, which overrides the file.
"""


def register(app: typer.Typer) -> None:
    """Add the command."""
    app.command("sequence", cls=command_of(), help=_HELP)(run)


@shared_options(*SEQUENCER, *SERVICE, "standstill_timeout_s", "replication_factor", "topic_configs", "spark")
def run(
    config: ConfigFile = None,
    topic_order: Annotated[
        str | None,
        option("--topic-order NAME,…", "Event topics in tie-break order: earlier topics come first.  [default: none]"),
    ] = None,
    trigger_ms: Annotated[
        str | None,
        option(
            "--trigger-ms N|auto",
            "Interval between batches. 0 starts one as soon as there is input. auto is recommended: it slows to "
            "one every 3 s while all subscribers are live.",
        ),
    ] = None,
    starting_offsets: Annotated[
        str | None,
        option(
            "--starting-offsets",
            'Where a new domain starts reading: "earliest", "latest", a time such as 2026-03-01T09:00Z, '
            'consumer groups such as groups:billing,shipping, or offsets such as {"orders": {"0": 42}}.',
        ),
    ] = None,
    unroutable: Annotated[
        str | None, option("--unroutable", 'For an event without a valid pub/sub topic: "skip" or "fail".')
    ] = None,
    on_topic_deleted: Annotated[
        str | None, option("--on-topic-deleted", 'When an event topic is deleted: "retire" it or "stop".')
    ] = None,
    on_data_loss: Annotated[
        str | None,
        option("--on-data-loss", 'When events expire before they are stamped: "fail", or "record" the loss.'),
    ] = None,
    max_events_per_batch: Annotated[
        int | None, option("--max-events-per-batch", "Approximate maximum number of events in a batch.")
    ] = None,
    look_ms: Annotated[
        float | None, option("--sample-interval-ms", "Minimum interval between samples of all partitions' end offsets.")
    ] = None,
    idle_look_ms: Annotated[
        float | None, option("--idle-sample-interval-ms", "Interval between offset samples while no events arrive.")
    ] = None,
    heartbeat_ms: Annotated[
        float | None, option("--heartbeat-ms", "How often an idle sampler appends to the slice log.")
    ] = None,
    look_warn_ms: Annotated[
        float | None, option("--sample-warn-ms", "Warn if an offset sample is later than this.")
    ] = None,
    look_patience_ms: Annotated[
        float | None, option("--sample-timeout-ms", "How long offset sampling waits for an unresponsive broker.")
    ] = None,
    topic_poll_s: Annotated[
        float | None, option("--topic-poll-s", "How often to check for new and recreated topics.")
    ] = None,
    fast_checkpoint_fs: Annotated[
        bool | None,
        option(
            "--fast-checkpoint-fs/--plain-checkpoint-fs",
            "Write checkpoints without forking a process for each file.  "
            "[default: fast with a local master and a local directory]",
        ),
    ] = None,
    verbose: Annotated[
        bool | None,
        option("--verbose/--no-verbose", "Log a line for each batch.  [default: a summary every few seconds]"),
    ] = None,
    federation: Clocks = None,
    site: SiteName = None,
    **shared: Any,
) -> None:
    """Loads the settings, with flags taking precedence, and runs the job."""
    given = given_flags(locals(), without=("config", "federation", "site"))
    try:
        _run(config, given, federation, site)
    except KeyboardInterrupt:  # This happens before the job has installed its signal handlers.
        print("totalorder: stopped before the sequencer was ready.", file=sys.stderr, flush=True)
        raise


def _run(config: Path | None, given: dict[str, Any], federation: str | None, site: str | None) -> None:
    # Defer Ctrl-C during imports. It could be raised inside one of Python's callbacks, which would print and drop it.
    with interrupts_kept() as obey:
        from totalorder.config import load_settings

        settings = load_settings(config, given)
        if settings.log_format == "console":  # Spark prints nothing during the seconds that it takes to start.
            print(f"starting Spark for domain {settings.domain} on {settings.bootstrap_servers} …", file=sys.stderr)
        from totalorder.streaming.service import run_until_signal
    obey()
    with following_clocks(federation, settings.domain, site):
        run_until_signal(settings)
