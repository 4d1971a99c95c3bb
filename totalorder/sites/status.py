"""Turns the records that a federation's ids keep in one site's positions topic into facts for `totalorder status`."""

from collections import defaultdict
from collections.abc import Iterator, Mapping
from typing import NamedTuple

from totalorder.errors import WireError
from totalorder.monitoring.observation import FederationId, FederationProgress
from totalorder.sequencer.wire.names import log_digest
from totalorder.sites.core.saved import KEY_PREFIX, MergeProgress, Saved, decode_saved
from totalorder.sites.core.schedule import all_topics, topic_names


class Name(NamedTuple):
    """An id and its federation."""

    federation: str
    id: str


def name_in(key: bytes) -> Name | None:
    """Return the id that a key of the positions topic belongs to, or None if it is not that of a federation's id."""
    text = key.decode(errors="replace")
    parts = text.removeprefix(KEY_PREFIX).split("/")
    is_process = text.startswith(KEY_PREFIX) and len(parts) == 4 and parts[2].isdecimal()
    return Name(*parts[:2]) if is_process else None


def federation_ids(records: Mapping[bytes, tuple[bytes, int]], log: str) -> Iterator[FederationId]:
    """Yield each id that keeps its position at this site, or a copy of it.

    Args:
        records: The current value and timestamp of each key in the site's positions topic.
        log: Kafka's id of the site's stamps topic.
    """
    by_name = defaultdict(list)
    for key, record in records.items():
        if (name := name_in(key)) is not None:
            by_name[name].append(record)

    for name, own in sorted(by_name.items()):
        try:
            decoded = [(decode_saved(value), time_ms) for value, time_ms in own]
        except WireError:
            yield FederationId(federation=name.federation, id=name.id, progress=None)
            continue
        if (progress := _newest_progress(decoded, log_digest(log))) is not None:
            yield FederationId(federation=name.federation, id=name.id, progress=progress)


def _newest_progress(records: list[tuple[Saved, int]], digest: str) -> FederationProgress | None:
    """Return None if the records are only claims, or if the id has ended or left this site."""
    saved, saved_ms = max(records, key=lambda record: (record[0].progress is not None, record[0].age))
    if saved.progress is None or not _is_kept_current(saved, saved.progress, digest):
        return None
    return FederationProgress(
        generation=max(each.process.generation for each, _ in records),
        home=saved.home,
        topics=topic_names(saved.progress.schedule[-1].topics),
        saved_ms=saved_ms,
        complete_ms=saved.progress.position.complete_ms,
        read_ms=saved.progress.read_ms,
        condition=saved.progress.condition,
    )


def _is_kept_current(saved: Saved, progress: MergeProgress, digest: str) -> bool:
    """Return whether a running process would go on writing the record at the site with this digest."""
    sites = progress.schedule[-1].topics.keys()
    if not sites:
        return False

    cursors = [*progress.position.cursors, *(cursor for phase in progress.schedule for cursor in phase.starts)]
    if own := [cursor.site for cursor in cursors if cursor.log == digest]:
        return own[0] == saved.home or own[0] in sites

    # A site without a cursor is a home without topics, or one that the id was about to remove from its sites.
    return saved.home not in sites and set(saved.sites) <= {saved.home, *all_topics(progress.schedule)}
