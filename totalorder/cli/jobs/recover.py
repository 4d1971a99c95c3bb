"""`totalorder recover` and `totalorder reshard`: rebuild the sequencer's checkpoint from Kafka."""

import json
import sys
from dataclasses import asdict
from functools import partial
from typing import TYPE_CHECKING, Annotated, Any

import typer

from totalorder.cli.jobs.options import SEQUENCER, ConfigFile, DryRun, command_of, given_flags, shared_options
from totalorder.cli.options import Json, option
from totalorder.errors import SettingsError

if TYPE_CHECKING:
    from totalorder.config import Settings
    from totalorder.streaming.recover import Report

_HELP = """Rebuild a lost, corrupt or outdated checkpoint from Kafka.

Stop the sequencer first. Give its usual settings (by file, flags or environment, as for `sequence`), with an empty
directory as checkpoint_dir. Then start the sequencer with the new checkpoint. Subscribers continue without a gap.

Run with --check first. Without it, the domain is claimed at once, which invalidates the old checkpoint and all copies.

Omit flags that are not listed here, such as --spark and --trigger-ms. A settings file may still contain them.
"""
_RESHARD = """Add stamps partitions. This writes a new checkpoint.

Stop the sequencer first. Give its usual settings with an empty checkpoint_dir, and the new value of
--stamps-partitions. Then start the sequencer with the new settings. Subscribers, Readers and the lineage job adapt
automatically.

Stamps partitions are split, so the new number must be a multiple of the current one. A split cannot be undone.
"""


def register(app: typer.Typer) -> None:
    """Add the commands."""
    app.command("recover", cls=command_of(), help=_HELP)(run)
    app.command("reshard", cls=command_of(required=("stamps_partitions",)), help=_RESHARD)(run)


@shared_options(*SEQUENCER)
def run(
    context: typer.Context,
    config: ConfigFile = None,
    checkpoint_dir: Annotated[
        str | None, option("--checkpoint-dir", "An empty directory or URI for the new checkpoint.  [required]")
    ] = None,
    former_key_file: Annotated[
        str | None,
        option(
            "--former-key-file FILE",
            "File with the keys removed from --control-key-file since the last snapshot. They verify only "
            "requests that the job has already answered. This option exists only as a flag.",
        ),
    ] = None,
    check: DryRun = False,
    as_json: Json = False,
    **shared: Any,
) -> None:
    """Loads the settings, with flags taking precedence, and rebuilds the checkpoint."""
    given: dict[str, Any] = given_flags(locals(), without=("context", "config", "former_key_file", "check", "as_json"))
    from totalorder.config import load_settings

    command = str(context.info_name)
    reshards = command == "reshard"
    settings = load_settings(config, given, command=command)
    if reshards and "stamps_partitions" not in settings.model_fields_set:
        raise SettingsError("reshard needs the new number of stamps partitions", remedy="Give --stamps-partitions")
    from totalorder.streaming.recover import recover, reshard

    make = reshard if reshards else recover
    on_progress = partial(print, file=sys.stderr, flush=True)
    report = make(settings, check=check, former_key_file=former_key_file, say=on_progress)
    if as_json:
        print(json.dumps(asdict(report)))
    else:
        _show(report, check=check)
        print((_resharded if reshards else _recovered)(report, settings, check=check))


def _show(report: "Report", *, check: bool) -> None:
    print(
        f"domain {report.domain}: {report.topics:,} topics and {report.subscriptions:,} subscriptions, up to batch "
        f"{report.batch:,} (position {report.g:,} of the order, cut {report.cut:,}), "
        + (f"from the snapshot of batch {report.snapshot:,} on" if report.snapshot else "from the first batch on")
    )
    if report.missing_answers or report.missing_stamps:
        print(
            f"the last batches {'lack' if check else 'lacked'} {report.missing_answers} responses and the stamps of "
            f"{report.missing_stamps} partitions, which {'would be written' if check else 'are written now'}"
        )


def _recovered(report: "Report", settings: "Settings", *, check: bool) -> str:
    if check:
        return f"The domain can be recovered, as incarnation {report.incarnation}. Nothing was changed."
    return (
        f"Recovered into {settings.checkpoint_dir}, as incarnation {report.incarnation}. "
        "Start the sequencer with this checkpoint."
    )


def _resharded(report: "Report", settings: "Settings", *, check: bool) -> str:
    had, has = report.stamps_partitions, settings.stamps_partitions
    split = f"{'would be' if check else 'are'} split into {has}, permanently" if has > had else "stay"
    needs = f"needs --stamps-partitions {has} --checkpoint-dir {settings.checkpoint_dir}"
    end = (
        "Nothing was changed: stop the sequencer, and run this without --check"
        if check
        else "Its old checkpoint is no longer valid"
    )
    return f"The domain's {had} stamps partitions {split}. From then on the sequencer {needs}. {end}."
