"""Implements `totalorder sites`: joining, sealing, rejoining and leaving.

Each operation writes identical records at several sites. If it fails halfway, running it again completes it.
"""

import logging
from collections.abc import Callable, Iterable
from dataclasses import dataclass

from totalorder.common.text import few
from totalorder.errors import BrokerUnavailable, Error, SettingsError, StateError
from totalorder.sequencer.wire.names import DomainTopics
from totalorder.sites.core import seals
from totalorder.sites.core.membership import NEVER, NOTICE_MS, Member, Rejoin, Seal
from totalorder.sites.core.moving_home import missed_records
from totalorder.sites.core.saved import REJOIN, encode_saved, key_of, key_prefix
from totalorder.sites.core.seals import Effect, IdState
from totalorder.sites.federation import Federation, Site
from totalorder.sites.health import SiteStatus, site_statuses
from totalorder.sites.session.client import KafkaSiteClient
from totalorder.sites.session.threads import KafkaLinks
from totalorder.sites.survey import Survey, sealed_from_both_sides

_LOG = logging.getLogger("totalorder.sites")
REJOIN_DELAY_MS = 15_000
"""By default, a rejoin takes effect this long after the newest slice of any site."""
_SAVE_S = 7.0
"""A running subscriber saves its record within this time."""
_POLL_S = 0.5
_NAMED = 10
_MAX_AHEAD_MS = 3_600_000
"""A seal that lies further in the future does not delay the rejoins of other sites."""


@dataclass(frozen=True, kw_only=True)
class SealPlan:
    """A seal that has passed its checks.

    Attributes:
        time_ms: The time of the seal.
        sites: The sites that get its record.
        effects: The ids that would not simply continue, or None if the subscribers' records may not be read.
    """

    time_ms: int
    sites: tuple[str, ...]
    effects: tuple[Effect, ...] | None


class FederationAdmin:
    """One operation on a federation. The constructor reads all sites, and waits `timeout_s` for unreachable ones."""

    def __init__(self, federation: Federation, links: KafkaLinks, timeout_s: float) -> None:
        self._federation, self._links = federation, links
        self._survey = Survey(federation, links, timeout_s)
        self.membership = self._survey.membership

    def status(self) -> list[SiteStatus]:
        """Return the state of each site."""
        return site_statuses(self._survey)

    def _ids(self, sites: Iterable[str]) -> dict[str, IdState]:
        """Return the ids that have records at these sites, except those that are fixed at a site that has left."""
        found = seals.id_states(self._federation.name, self._survey.positions(sites))
        return {name: one for name, one in found.items() if not (one.is_fixed and self.membership.has_left(one.home))}

    def _readable_ids(self, sites: Iterable[str]) -> dict[str, IdState] | None:
        """Like `_ids`, but warn and return None if the records may not be read."""
        try:
            return self._ids(sites)
        except BrokerUnavailable:
            raise
        except Error as error:
            _LOG.warning("The subscriber ids were not checked. %s", error)
            return None

    def _usable(self) -> list[str]:
        return [site for site in self._federation.ranks if self._survey.error(site) is None]

    # --- join ---------------------------------------------------------------------------------------------------------

    def join(self, create_topic: Callable[[Site], None], *, sealed: bool = False) -> list[str]:
        """Make all sites of the file members, and give each one all records. Returns the sites that are new.

        With `sealed`, new sites get a seal at time 0, except the lowest rank of a federation without members.
        """
        survey, membership = self._survey, self.membership
        sites = [site for site in self._federation.ranks if not membership.is_sealed(site) or self._lacks_member(site)]
        new = [site for site in sites if site not in membership.members]
        if (problem := survey.split() or (survey.omitted() if new else None)) is not None:
            raise problem
        for site in sites:
            if site in survey.errors:
                raise survey.errors[site]

        running = [site for site in sites if site not in new and not membership.is_sealed(site)]
        unsealed = [site for site in new if not membership.is_sealed(site)]
        if sealed:
            for site in unsealed if running else unsealed[1:]:
                membership.add_entry(Seal(site, 1, 0))
        elif unsealed and running:
            self._check_unsealed_join(unsealed[0], running)

        for site in sites:
            membership.add_entry(Member(site, self._federation.ranks[site], survey.responses[site].log))
        for site in sites:
            if not survey.responses[site].entries:
                create_topic(self._federation.site(site))
        survey.spread(sites)
        return new

    def _lacks_member(self, site: str) -> bool:
        """Return whether a site responds, is not a recreated one, and does not have the record of its own joining."""
        response, member = self._survey.responses.get(site), self.membership.members.get(site)
        if response is None or member is None:
            return response is not None
        return member.log == response.log and member not in response.entries

    def _check_unsealed_join(self, site: str, running: list[str]) -> None:
        if ids := self._ids(running):
            raise StateError(
                f"Subscribers would add {site!r} at different times: the ids {few(list(ids), _NAMED)} each get its "
                "events only from their own restart on",
                remedy="Use `totalorder sites join --sealed`, add the site to all subscribers, and then rejoin it",
            )

    # --- seal ---------------------------------------------------------------------------------------------------------

    def plan_seal(
        self, site: str, time_ms: int | None = None, *, absent: Iterable[str] = (), force: bool = False
    ) -> SealPlan:
        """Check a seal and choose its time, without writing anything. `force` overrides the need for a majority.

        The sites in `absent` are down too, and get no record.
        """
        survey, absences = self._survey, self.membership.absences(site)
        others, is_usable = self._remaining(site, absent), survey.error(site) is None
        sites = (*others, *self._informed_sealed_sites(site), *([site] if is_usable else []))
        is_sealed = self.membership.is_sealed(site)

        if is_sealed:
            if time_ms not in (None, absences[-1].sealed_ms):
                raise SettingsError(
                    f"Two different seals: {site!r} is already sealed at {absences[-1].sealed_ms}, not {time_ms}",
                    remedy="A seal cannot be changed. Omit --at to complete it at all sites",
                )
            time_ms = absences[-1].sealed_ms
        elif is_usable:
            self._check_stopped(site)

        ids_decide = time_ms is None and not is_usable
        ids = self._ids(sites) if ids_decide else self._readable_ids(sites)
        if not is_sealed and not force:
            self._check_majority(site, sites)

        started_ms = survey.newest_ms(others)
        if ids is not None and not is_usable:
            ids = self._settled_ids(site, sites, started_ms)
        now_ms = survey.newest_ms(others)

        least_ms = absences[-1].rejoined_ms if absences and not is_sealed else 0
        if time_ms is None and is_usable:
            time_ms = max(least_ms, survey.responses[site].pulse.newest_ms)
        elif time_ms is None:
            assert ids is not None, "they decide the time"
            _check_unread(site, ids, started_ms)
            time_ms = max(least_ms, self._time_from_ids(site, ids, now_ms))
        if not least_ms <= time_ms < NEVER:
            raise SettingsError(f"Invalid time for a seal: {time_ms} is before {least_ms}, or too large")

        if ids is None:
            return SealPlan(time_ms=time_ms, sites=sites, effects=None)
        is_readable = is_usable and time_ms <= survey.responses[site].pulse.newest_ms
        found = seals.effects(site, time_ms, ids, now_ms, is_reachable=is_readable)
        if ids_decide:
            _check_recorded(site, time_ms, ids, found)
        return SealPlan(time_ms=time_ms, sites=sites, effects=tuple(found))

    def write_seal(self, site: str, plan: SealPlan) -> None:
        """Write a seal that `plan_seal` has just returned."""
        membership = self.membership
        if not membership.is_sealed(site):
            membership.add_entry(Seal(site, len(membership.absences(site)) + 1, plan.time_ms))
        others = [other for other in plan.sites if not membership.is_sealed(other)]

        self._survey.spread(plan.sites)
        self._survey.verify(other for other in plan.sites if other != site)
        for other in filter(membership.is_sealed, others):  # by a command that ran at the same time
            raise sealed_from_both_sides(other, site)

    def _remaining(self, site: str, absent: Iterable[str] = ()) -> list[str]:
        if not (others := self._survey.others(site, absent)):
            raise SettingsError(f"Cannot seal the last site: no site other than {site!r} would remain")
        return others

    def _informed_sealed_sites(self, site: str) -> list[str]:
        """Return the other usable sites that have their own seal. One that lacks it belongs to the other side."""
        found = []
        for other in self._usable():
            if other != site and self.membership.is_sealed(other):
                absences = self.membership.absences(other)
                if Seal(other, len(absences), absences[-1].sealed_ms) in self._survey.responses[other].entries:
                    found.append(other)
        return found

    def _check_stopped(self, site: str) -> None:
        if self._survey.is_writing(site):
            raise StateError(
                f"Site is still writing: the slice log of {site!r} advanced from "
                f"{self._survey.responses[site].pulse.newest_ms} to {self._survey.newest_ms([site])}",
                remedy="Stop its job and its samplers first. Subscribers would deliver events beyond the seal",
            )

    def _check_majority(self, site: str, sites: tuple[str, ...]) -> None:
        if seals.is_majority(self.membership, sites):
            return
        members = seals.electorate(self.membership)
        raise StateError(
            f"No majority: this side has {', '.join(one for one in members if one in sites)} of the members "
            f"{', '.join(members)}, so the other side may seal it too, and the orders would differ",
            remedy=f"Seal from the side with more than half of the members, or half with {members[0]!r}. If you know "
            f"that {site!r} and its subscribers have stopped, use --force",
        )

    def _settled_ids(self, site: str, sites: tuple[str, ...], started_ms: int) -> dict[str, IdState]:
        """Return the ids once the running ones have saved what they read of an unreachable site."""
        first = ids = self._ids(sites)
        deadline = self._links.now() + _SAVE_S
        while True:
            unchanged = {name for name, state in ids.items() if name in first and state.age == first[name].age}
            if not seals.unsettled(site, ids, unchanged, started_ms):
                return ids
            if self._links.now() >= deadline:
                return {name: state._replace(has_stopped=name in unchanged) for name, state in ids.items()}
            self._survey.pause(_POLL_S)
            ids = self._ids(sites)

    def _time_from_ids(self, site: str, ids: dict[str, IdState], now_ms: int) -> int:
        if (time_ms := seals.seal_time(site, ids.values(), now_ms)) is None:
            raise SettingsError(
                f"Time of the seal unknown: {site!r} is unreachable, and no subscriber has recorded its progress there",
                remedy="Pass --at with the slice time in the subscribers' warnings",
            )

        age_ms = now_ms - max(state.saved_ms for state in ids.values() if state.read(site) is not None)
        if age_ms > seals.STALE_MS:
            raise SettingsError(
                f"Time of the seal unknown: the newest record of progress at {site!r} is {age_ms // 60_000:,} minutes "
                "old, and Readers may have read further",
                remedy=f"Pass --at with the slice time in the Readers' warnings. If there are none, use --at {time_ms}",
            )
        return time_ms

    # --- rejoin -------------------------------------------------------------------------------------------------------

    def rejoin(self, site: str, delay_ms: int = REJOIN_DELAY_MS, *, force: bool = False) -> int:
        """End a site's seal, and return the time at which its postponed events enter the order.

        With `force`, it does so although an id lacks the site.
        """
        survey = self._survey
        others, absences = survey.others(site), self.membership.absences(site)
        if self.membership.has_left(site):
            raise SettingsError(
                f"Site has left: {site!r} is sealed for good", remedy="Join a new domain under a new name and rank"
            )
        if (error := survey.error(site)) is not None:
            raise error
        if not absences:
            raise SettingsError(f"Site is not sealed: {site!r} has no seal to end")
        if delay_ms <= NOTICE_MS:
            raise SettingsError(f"Delay too short: subscribers need more than {NOTICE_MS / 1000:g} s of notice")

        self._prepare_ids(site, others, force=force)

        time_ms, unaware = absences[-1].rejoined_ms, others
        if time_ms == NEVER:
            time_ms = self._latest_ms(site, others) + delay_ms
            self.membership.add_entry(Rejoin(site, len(absences), time_ms))
        else:
            unaware = [s for s in others if Rejoin(site, len(absences), time_ms) not in survey.responses[s].entries]
        survey.spread([*others, site])
        survey.verify(others)

        for other, other_ms in survey.require(unaware, lambda client: client.newest_ms()).items():
            if other_ms + NOTICE_MS >= time_ms:
                raise StateError(
                    f"Rejoin announced too late: it is at {time_ms}, and site {other!r} was already at {other_ms}",
                    remedy="The rejoin stands. A subscriber that had passed that time stops with an error",
                )
        return time_ms

    def _latest_ms(self, site: str, others: list[str]) -> int:
        """Return a time that no subscriber has passed. One whose sites are all sealed delivers up to their seals."""
        newest_ms = max(self._survey.newest_ms([site, *others]), self.membership.absences(site)[-1].sealed_ms)
        times = (entry.time_ms for entry in self.membership.entries if isinstance(entry, Seal))
        return max([newest_ms, *(time_ms for time_ms in times if time_ms < newest_ms + _MAX_AHEAD_MS)])

    def _prepare_ids(self, site: str, others: list[str], *, force: bool) -> None:
        """Check that the ids read a returning site, and give it the records that it has missed."""
        is_new, ids = self.membership.is_new(site), {}
        try:
            ids = self._ids(self._usable())
            self._copy_positions(site, others)
        except Error as error:
            if isinstance(error, BrokerUnavailable) or (is_new and not force):
                raise
            _LOG.warning(  # the rejoin itself needs no access to positions
                "%s. Until you repeat the rejoin, an id that changed its sites during the seal must restart with a "
                "topic of a site other than %r",
                error,
                site,
            )

        lacking = seals.lacking(site, ids, is_new=is_new) if self.membership.is_sealed(site) else []
        if lacking:
            missing = StateError(
                f"Subscribers lack the site: the ids {few(lacking, _NAMED)} are not known to read {site!r}, and "
                "would miss its events",
                remedy="Restart them with a file and topics that include it. If they do not need it, use --force",
            )
            _refuse(missing, only_warns=force)

    def _copy_positions(self, site: str, others: list[str]) -> None:
        name = self._federation.name
        found = self._survey.positions([site, *others])
        missing = missed_records(name, site, found[site], [found[other] for other in others])

        def write(client: KafkaSiteClient) -> None:
            for subscriber, saved in missing.items():
                client.write(subscriber, key_of(key_prefix(name, subscriber), REJOIN), encode_saved(saved))

        if missing:
            self._survey.require([site], write)

    # --- leave --------------------------------------------------------------------------------------------------------

    def leave(self, site: str, *, force: bool = False) -> int:
        """Seal a drained site for good, and return the time of the seal. With `force`, failed checks only warn."""
        survey, membership = self._survey, self.membership
        others, error = self._remaining(site), survey.error(site)
        sites = [site, *others] if error is None else others

        if error is not None and not membership.has_left(site):
            unchecked = StateError(
                f"Cannot check that {site!r} is drained. {error.what}",
                remedy=f"If it is lost, run `totalorder sites seal {site}`, and then leave with --force",
            )
            _refuse(unchecked, only_warns=force and membership.is_sealed(site))

        if not membership.is_sealed(site):
            self._seal_drained(site, others, force=force)
        absences = membership.absences(site)
        time_ms = absences[-1].sealed_ms

        if not membership.has_left(site):
            self._await_ids(site, time_ms, force=force)
            if error is None:
                remedy = f"Run `totalorder sites rejoin {site}`, stop its producers and its export, and leave again"
                self._check_drained(site, time_ms, remedy, force=force)
            membership.add_entry(Seal(site, len(absences), time_ms, final=True))
        survey.spread(sites)
        survey.verify(others)
        return time_ms

    def _seal_drained(self, site: str, others: list[str], *, force: bool) -> None:
        """Seal a site that gets no more events, once all ids have handled those that it has."""
        survey, absences = self._survey, self.membership.absences(site)
        is_writing = survey.is_writing(site)
        if not force:
            drained_ms = survey.newest_ms([site])
            self._await_ids(site, drained_ms, force=False)
            self._check_drained(site, drained_ms, "Stop its producers and its export, and keep its job running")

        # While the job runs, subscribers learn of the seal before they reach it, so a last event is only postponed.
        time_ms = survey.newest_ms([site]) + (NOTICE_MS if is_writing else 0)
        time_ms = max(time_ms, absences[-1].rejoined_ms if absences else 0)
        self.write_seal(site, SealPlan(time_ms=time_ms, sites=(*others, site), effects=()))

    def _check_drained(self, site: str, time_ms: int, remedy: str, *, force: bool = False) -> None:
        if topics := self._survey.require([site], lambda client: client.topics_after(time_ms))[site]:
            what = f"Site is not drained: {site!r} has records in {few(topics, _NAMED)} after slice time {time_ms}"
            _refuse(StateError(what, remedy=f"{remedy}. --force gives them up"), only_warns=force)

    def _await_ids(self, site: str, time_ms: int, *, force: bool) -> None:
        """Wait until no id needs the site's slices through `time_ms` any more, even after a restart."""
        response = self._survey.responses.get(site)
        heartbeat_s = 0.0 if response is None else response.pulse.heartbeat_ms / 1000
        deadline = self._links.now() + self._survey.timeout_s + heartbeat_s + NOTICE_MS / 1000 + _SAVE_S
        while late := seals.undrained(site, time_ms, self._ids(self._usable())):
            if self._links.now() >= deadline:
                error = StateError(
                    f"Subscribers are not through: the ids {few(late, _NAMED)} have not saved a position after "
                    f"slice time {time_ms} of {site!r}",
                    remedy="Run them and the site's job, and leave again. With --force, they stop with EventsLost once "
                    "the site is unreachable",
                )
                _refuse(error, only_warns=force)
                return
            self._survey.pause(_POLL_S)


def _check_unread(site: str, ids: dict[str, IdState], started_ms: int) -> None:
    for name, state in ids.items():
        read = state.read(site)
        if read is not None and not read.silent_ms and 0 < read.frontier_ms - started_ms < seals.RUNNING_MS:
            raise StateError(
                f"Site is still writing: {site!r} is unreachable from here, but id {name!r} still reads it",
                remedy="Stop its job and its samplers first. Subscribers would deliver events beyond the seal",
            )


def _check_recorded(site: str, time_ms: int, ids: dict[str, IdState], effects: list[Effect]) -> None:
    """Refuse a guessed time. The dead export may have the only copy of events that the site has confirmed."""
    unsure = [effect.id for effect in effects if effect.kind == "unsure" and ids[effect.id].is_fixed]
    if unsure:
        raise StateError(
            f"Time of the seal unknown: id {unsure[0]!r} stopped while it read {site!r}, and its stored position may "
            "be later than its last record",
            remedy=f"Start it, and seal when it logs that it waits for {site!r}. Otherwise use --at {time_ms}",
        )


def _refuse(error: Error, *, only_warns: bool) -> None:
    if not only_warns:
        raise error
    _LOG.warning("%s. Continuing anyway", error.what)


def create_membership_topic(site: Site) -> None:
    """Create `<domain>.sites`, unless it exists. It never expires, and is replicated like the domain's stamps."""
    from totalorder.kafka.kafka_python import clients, replication
    from totalorder.kafka.kafka_python.topic_creation import APPEND_TIME, TIMESTAMP_TYPE, NewTopic, create

    configs = {"cleanup.policy": "delete", "retention.ms": "-1", "retention.bytes": "-1", TIMESTAMP_TYPE: APPEND_TIME}
    with clients.kafka_errors(site.bootstrap_servers), clients.admin(site.bootstrap_servers, site.kafka) as admin:
        (stamps,) = admin.describe_topics([DomainTopics(domain=site.domain).stamps])
        replicas = min(len(partition["replica_nodes"]) for partition in stamps["partitions"])
        topic = NewTopic(name=site.membership_topic, partitions=1, configs=configs, optional=((TIMESTAMP_TYPE,),))
        create(admin, [replication.durable(topic, brokers=replicas, replicas=replicas)])
