"""The rules for finding the record of an id whose home can move. An id with a fixed home needs them only once.

Such an id copies its record to all its sites. A copy names the home, so that a successor finds the record from any of
them, and it replaces the record if the home is sealed.
"""

from collections.abc import Iterable, Mapping

from totalorder.errors import StateError
from totalorder.sites.core.membership import Membership
from totalorder.sites.core.saved import KEY_PREFIX, Saved, current, decode_saved, position_unknown
from totalorder.sites.core.schedule import all_topics


def predecessor(found: Mapping[str, list[Saved]], membership: Membership, *, resumes: bool) -> Saved | None:
    """Return the record to resume from, given the id's records at each site that was read. The others are sealed.

    Raises StateError if the caller `resumes` and the id has two unrelated histories. That happens if it was used at
    sites that have nothing in common. Following either history would silently skip the other's events. It also
    raises if a sealed site may have a later record.
    """
    newest = {site: saved for site, records in found.items() for saved in current(records)[:1] if saved.progress}
    roots = [saved for site, saved in newest.items() if saved.home == site or saved.home not in found]
    # A process that claimed a site and then saved elsewhere has replaced the record there, even if it died in between.
    owners = {saved.process for saved in newest.values()}
    heirs = {site: max({one.process for one in found[site]} & owners) for site in newest}
    roots = [saved for saved in roots if heirs.get(saved.home, saved.process) <= saved.process]
    if resumes and len({saved.progress.history for saved in roots if saved.progress}) > 1:
        raise forked(sorted({saved.home for saved in roots}))
    last = max(roots or newest.values(), key=lambda saved: saved.age, default=None)
    if last is not None:
        # A copy is newer if the home has moved back to a site, and the process has not saved there yet.
        last = max((saved for saved in newest.values() if saved.process == last.process), key=lambda saved: saved.age)
    for claim in (saved for records in found.values() for saved in records if saved.fixed):
        if resumes and claim.home not in found and (last is None or last.age < claim.age):
            raise position_unknown(claim.home)
    if resumes and last is not None:
        holders = {site for site, saved in newest.items() if saved.process == last.process}
        _check_current(last, holders, set(found), membership)
    return last


def _check_current(last: Saved, holders: set[str], unsealed: set[str], membership: Membership) -> None:
    """Raise StateError if a sealed site may have a later record. `holders` have a record of the same process."""
    assert last.progress is not None, "a claim is not a predecessor"

    # Copies at sites that the id had left miss its later changes.
    if last.home not in unsealed and holders.isdisjoint(last.progress.schedule[-1].topics):
        raise position_unknown(last.home)

    # During a seal of its home, the id may have moved to sites that are all sealed now.
    others = sorted(set(last.sites) - {last.home})
    saved_ms = max([last.progress.position.time_ms, *last.progress.read_ms.values()])
    was_sealed = any(one.rejoined_ms > saved_ms for one in membership.absences(last.home))
    if was_sealed and others and unsealed.isdisjoint(others):
        raise position_unknown(others[0])


def later_elsewhere(own: Iterable[Saved], others: Mapping[str, list[Saved]]) -> str | None:
    """Return another site that has the id's position, if the records of sealed sites (`own`) have missed it."""
    known = _newest(own)
    for site, records in others.items():
        saved = _newest(records)
        if saved is None or saved.progress is None or not all_topics(saved.progress.schedule):
            continue
        if _is_missed(saved, known):
            return site
    return None


def _newest(records: Iterable[Saved]) -> Saved | None:
    return max((saved for saved in records if saved.progress is not None), key=lambda saved: saved.age, default=None)


def _is_missed(saved: Saved, known: Saved | None) -> bool:
    """A record of another history belongs to a separate use of the id."""
    if known is None or known.progress is None or saved.progress is None:
        return True
    return known.age < saved.age and known.progress.history == saved.progress.history


def missed_records(
    federation: str, site: str, own: Mapping[bytes, bytes], others: Iterable[Mapping[bytes, bytes]]
) -> dict[str, Saved]:
    """Return the newest record of each id that uses a site, if the site missed it while it was sealed.

    `own` and `others` are all records of the federation at that site and at the others. With a copy of the record, a
    process that starts with only this site's topics finds its predecessor.
    """
    known = _newest_by_id(federation, [own])
    return {
        subscriber: saved
        for subscriber, saved in _newest_by_id(federation, others).items()
        if site in saved.sites and _is_missed(saved, known.get(subscriber))
    }


def _newest_by_id(federation: str, sites: Iterable[Mapping[bytes, bytes]]) -> dict[str, Saved]:
    """Return each id's newest record with progress."""
    found = [(key, decode_saved(value)) for records in sites for key, value in records.items()]
    return {
        key.decode(errors="replace").removeprefix(f"{KEY_PREFIX}{federation}/").rsplit("/", 2)[0]: saved
        for key, saved in sorted(found, key=lambda pair: pair[1].age)
        if saved.progress is not None
    }


def forked(sites: list[str]) -> StateError:
    """Return the error for an id that has unrelated positions at these sites."""
    return StateError(
        f"Subscriber id has two histories: it was used separately at the sites {' and '.join(sites)}",
        remedy='Use another id, or restart with start="now" or a position, which discards both',
    )
