"""`totalorder topics repair`: accepts the loss of truncated or corrupt records."""

import json
import sys
from contextlib import closing
from functools import partial
from typing import TYPE_CHECKING, Annotated, Any

import typer

from totalorder.cli.jobs.options import SEQUENCER, DryRun, command_of, given_flags, shared_options
from totalorder.cli.options import Json, option
from totalorder.errors import SettingsError

if TYPE_CHECKING:
    from totalorder.streaming.recovery.repair import RepairPlan

_HELP = """Accept the loss of truncated or corrupt records, so that the domain can continue.

Give the job's usual settings, and run with --check first. The loss cannot be undone, so first try to make an intact
replica the leader. Subscribers of the topic get a Lost for the damaged offsets, and other topics lose nothing.

A truncated partition that is still shorter than before is filled up with transaction markers. Most consumers skip
them, but kafka-python 2.0.2 and other clients without support for transactions return each one as a record. The job
must be stopped, unless the only damage is corrupt records that it has stamped. It is safe to kill this command and to
repeat it.
"""
_MARKERS_WARNING = (
    "Warning: most consumers skip markers, but kafka-python 2.0.2 and other clients without support for transactions "
    "return each one as a record. If the topic has such a consumer, first publish that many records that it ignores."
)
_NAME_IT = "To search for corrupt records, name a topic."


def register(app: typer.Typer) -> None:
    """Add the command to the `topics` group."""
    app.command("repair", cls=command_of(), help=_HELP)(run)


@shared_options(*SEQUENCER)
def run(
    topic: Annotated[
        str | None,
        typer.Argument(metavar="TOPIC", help="The damaged topic. Without it, all truncations are repaired."),
    ] = None,
    partition: Annotated[int | None, option("--partition", "The damaged partition.  [default: all]", min=0)] = None,
    truncated_at: Annotated[
        int | None, option("--truncated-at", "The first lost offset.  [default: found by leader epochs]", min=0)
    ] = None,
    corrupt: Annotated[
        list[str] | None,
        option("--corrupt FIRST-LAST", "Offsets that the broker cannot return. Repeatable.  [default: none]"),
    ] = None,
    scan_from: Annotated[int, option("--scan-from", "Search for corrupt records only from this offset on.", min=0)] = 0,
    check: DryRun = False,
    as_json: Json = False,
    **shared: Any,
) -> None:
    """Prints what is lost and what must be written, and then repairs."""
    if topic is None and partition is not None:
        raise SettingsError("--partition needs a topic", remedy="Name the damaged topic")
    if partition is None and (truncated_at is not None or corrupt or scan_from):
        raise SettingsError("An offset needs a partition", remedy="Name the topic and its --partition")
    named = [_offsets(text) for text in corrupt or ()]

    from totalorder.config import load_settings

    settings = load_settings(shared["config"], given_flags(shared, without=("config",)), command="topics repair")
    from totalorder.jobs.topics.topic_admin import TopicAdmin
    from totalorder.streaming.recover import _store
    from totalorder.streaming.recovery.repair import Repair, Selection

    say = partial(print, file=sys.stderr if as_json else sys.stdout, flush=True)
    with _store(settings, check=True) as store, closing(TopicAdmin(settings)) as topics:
        repair = Repair(settings, store, topics, say)
        plan = repair.plan(
            Selection(topic=topic, partition=partition, truncated_at=truncated_at, corrupt=named, scan_from=scan_from)
        )
        for line in _described(plan):
            say(line)

        if not plan.damaged:
            say(f"Found no new {'damage' if topic else 'truncation'}. Nothing was changed.")
            say("If a record differs from its stamp, give its partition and --truncated-at." if topic else _NAME_IT)
        elif check:
            for error in plan.obstacles:
                say(f"{error.what}. {error.remedy}.")
            stop = "stop the job and " if plan.needs_stop else ""
            say(f"Nothing was changed. To accept the loss, {stop}run this without --check.")
        elif repair.apply(plan):
            say('The job has recorded the loss. Subscribers with on_lost="skip" can continue.')
        else:
            say("The loss is accepted. Start the job, which records it in the total order.")
    if as_json:
        print(json.dumps(_as_json(plan)))


def _offsets(text: str) -> range:
    first, _, last = text.partition("-")
    if not (first.isdecimal() and last.isdecimal() and int(first) <= int(last)):
        raise SettingsError(f"--corrupt {text!r} is not FIRST-LAST", remedy="Write it like 40-59")
    return range(int(first), int(last) + 1)


def _described(plan: "RepairPlan") -> list[str]:
    effects = {
        "truncated": "New records at these offsets stay in Kafka, but are never delivered",
        "corrupt": "These records are never delivered",
    }
    writes = [
        f"The repair must write to your topic: {count:,} transaction markers to {source.topic}[{source.partition}]."
        for source, count in plan.padding.items()
    ]
    writes += [_MARKERS_WARNING] if writes else []
    return writes + [f"{each.cause.capitalize()}: {each}. {effects[each.cause]}." for each in plan.damaged]


def _as_json(plan: "RepairPlan") -> dict[str, Any]:
    return {
        "damaged": [
            each.source._asdict() | {"first_offset": each.begin, "last_offset": each.end - 1, "cause": each.cause}
            for each in plan.damaged
        ],
        "markers": sum(plan.padding.values()),
        "obstacles": [error.what for error in plan.obstacles],
        "needs_stop": plan.needs_stop,
    }
