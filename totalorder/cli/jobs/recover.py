"""`totalorder recover` and `totalorder reshard`: the sequencer's checkpoint made anew from Kafka."""

import json
import sys
from collections.abc import Iterable
from dataclasses import asdict
from functools import partial
from typing import TYPE_CHECKING, Annotated, Any

import typer

from totalorder.cli.jobs.options import (
    BrokerTimeout,
    ConfigFile,
    EventTopics,
    JobControlKeyFile,
    JobDomain,
    JobKafka,
    JobServers,
    KeyframeEvery,
    Master,
    MinSubscriptions,
    StampsPartitions,
    TopicBy,
    TopicPattern,
    command_of,
    given_flags,
)
from totalorder.cli.options import Json
from totalorder.errors import SettingsError

if TYPE_CHECKING:
    from pydantic import BaseModel

    from totalorder.config import Settings
    from totalorder.streaming.recover import Report

_HELP = """Make the checkpoint of a domain anew from Kafka alone, where it is lost, damaged or old.

Stop the sequencer first, and give the settings that it had (a file, flags, or the environment, as for `sequence`), with
an empty directory as checkpoint_dir. Then start it with that one: subscribers go on as if nothing had been.

Try --check first. Without it the domain is claimed at once: the old checkpoint, and each copy of it, is of no more use.

Leave out flags that are not listed here, as --spark and --trigger-ms; a file may keep those settings.
"""
_RESHARD = """Give a domain another number of shards, or more stamps partitions, in a new checkpoint.

Stop the sequencer first, and give the settings that it had, with an empty checkpoint_dir, and --shards and
--stamps-partitions as they are to be; the one that stays may come from the file. Then start it with all of these:
subscribers, Readers and the lineage job go on by themselves.

Stamps partitions are split: give a multiple of those that there are. That cannot be undone.
"""


def _settings() -> Iterable[type["BaseModel"]]:
    from totalorder.config import Settings

    return (Settings,)


def register(app: typer.Typer) -> None:
    """Add the commands."""
    app.command("recover", cls=command_of(_settings), help=_HELP)(run)
    app.command("reshard", cls=command_of(_settings), help=_RESHARD)(run)


def run(
    context: typer.Context,
    config: ConfigFile = None,
    domain: JobDomain = None,
    bootstrap_servers: JobServers = None,
    topics: EventTopics = None,
    topic_pattern: TopicPattern = None,
    topic_by: TopicBy = None,
    checkpoint_dir: Annotated[
        str | None,
        typer.Option("--checkpoint-dir", help="Where the new checkpoint goes: an empty directory, or URI.  [required]"),
    ] = None,
    min_subscriptions: MinSubscriptions = None,
    shards: Annotated[
        int | None, typer.Option("--shards", help="Parallel groups of the engine: how many there are to be.")
    ] = None,
    stamps_partitions: StampsPartitions = None,
    keyframe_every: KeyframeEvery = None,
    broker_timeout_s: BrokerTimeout = None,
    master: Master = None,
    control_key_file: JobControlKeyFile = None,
    former_key_file: Annotated[
        str | None,
        typer.Option(
            "--former-key-file",
            metavar="FILE",
            help="All lines that were taken out of --control-key-file since the last snapshot: they count for the "
            "past alone. No file or variable has this setting.",
        ),
    ] = None,
    kafka: JobKafka = None,
    check: Annotated[bool, typer.Option("--check", help="Change nothing: say what would be done.")] = False,
    as_json: Json = False,
) -> None:
    """Put the flags over file and environment, and run."""
    given: dict[str, Any] = given_flags(locals(), without=("context", "config", "former_key_file", "check", "as_json"))
    from totalorder.config import load_settings

    command = str(context.info_name)
    reshards = command == "reshard"
    settings = load_settings(config, given, command=command)
    if reshards and not settings.model_fields_set >= {"shards", "stamps_partitions"}:
        raise SettingsError(
            "reshard takes no default for shards or stamps partitions",
            remedy="Give --shards and --stamps-partitions as they are to be, also the one that stays",
        )
    from totalorder.streaming.recover import recover, reshard

    make = reshard if reshards else recover
    say = partial(print, file=sys.stderr, flush=True)
    report = make(settings, check=check, former_key_file=former_key_file, say=say)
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
            f"the last batch {'lacks' if check else 'lacked'} {report.missing_answers} answers and the stamps of "
            f"{report.missing_stamps} partitions, which {'would be written' if check else 'are written now'}"
        )


def _recovered(report: "Report", settings: "Settings", *, check: bool) -> str:
    if check:
        return f"It can be recovered, as incarnation {report.incarnation}. Nothing was changed."
    return (
        f"Recovered into {settings.checkpoint_dir}, as incarnation {report.incarnation}: start the sequencer with that."
    )


def _resharded(report: "Report", settings: "Settings", *, check: bool) -> str:
    had, has = report.stamps_partitions, settings.stamps_partitions
    split = f"{'would be' if check else 'are'} split into {has}, for good" if has > had else "stay"
    needs = f"needs --shards {settings.shards} --stamps-partitions {has} --checkpoint-dir {settings.checkpoint_dir}"
    end = (
        "Nothing was changed: stop it, and run this without --check"
        if check
        else "Its old checkpoint is of no more use"
    )
    return f"Its {had} stamps partitions {split}. From then on the sequencer {needs}. {end}."
