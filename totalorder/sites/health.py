"""Implements `totalorder sites status`: the state of each site, and what needs attention."""

from dataclasses import dataclass

from totalorder.monitoring.assessment import SILENCE_S
from totalorder.sites.session.client import Pulse
from totalorder.sites.session.directory import WAIT_S
from totalorder.sites.survey import Survey


@dataclass(frozen=True, kw_only=True)
class SiteStatus:
    """The state of one site.

    Attributes:
        site: The name of the site.
        rank: Its rank.
        state: "member", "sealed", "left", "unreachable" or "refused".
        newest_ms: The time of its newest slice.
        sealed_ms: The time of its seal.
        problem: What needs attention.
        behind_ms: How far its slices lag those of another site, beyond one heartbeat and the time of the requests.
        warnings: The weak settings of its cluster.
    """

    site: str
    rank: int
    state: str
    newest_ms: int | None
    sealed_ms: int | None
    problem: str | None
    behind_ms: int | None
    warnings: tuple[str, ...] = ()


def site_statuses(survey: Survey) -> list[SiteStatus]:
    """Return the state of each site. It takes ten seconds or five heartbeats to see that a job is down."""
    pulses, slack_ms, down = _watch_jobs(survey)
    newest_ms = max((pulse.newest_ms for pulse in pulses.values()), default=0)
    membership, shared = survey.membership, survey.split() or survey.omitted()
    warnings = _cluster_warnings(survey, [site for site in pulses if not membership.has_left(site)])

    found: list[SiteStatus] = []
    for site, rank in survey.federation.ranks.items():
        pulse, is_sealed = pulses.get(site), membership.is_sealed(site)
        problem = _sealed_problem(survey, site, pulse) if is_sealed else _member_problem(survey, site, down)
        if shared is not None and not found:
            problem = str(shared) if problem is None else f"{shared}. {problem}"
        behind_ms = None if pulse is None else max(0, newest_ms - pulse.newest_ms - pulse.heartbeat_ms - slack_ms)
        status = SiteStatus(
            site=site,
            rank=rank,
            state=_state(survey, site),
            newest_ms=None if pulse is None else pulse.newest_ms,
            sealed_ms=membership.absences(site)[-1].sealed_ms if is_sealed else None,
            problem=problem,
            behind_ms=behind_ms,
            warnings=tuple(warnings.get(site, ())),
        )
        found.append(status)
    return found


def _cluster_warnings(survey: Survey, sites: list[str]) -> dict[str, list[str]]:
    """A cluster that does not describe its settings has no warnings."""
    is_far = len({site.bootstrap_servers for site in survey.federation.sites}) > 1
    return survey.request(sites, lambda client: client.warnings(is_far=is_far))[0]


def _watch_jobs(survey: Survey) -> tuple[dict[str, Pulse], int, dict[str, bool]]:
    """Request the newest slices of all sites at once, until each unsealed member's job has appended one or is overdue.

    Returns the last responses, the time that they took, and for each job that is down, whether a standby samples.
    The survey's own responses cannot be compared, because a far site takes longer to connect.
    """
    first = {site: response.pulse for site, response in survey.responses.items()}
    silent = {site for site in first if survey.error(site) is None and not survey.membership.is_sealed(site)}
    heartbeat_s = max((first[site].heartbeat_ms / 1000 for site in silent), default=0.0)
    deadline = survey.links.now() + max(SILENCE_S, 5 * heartbeat_s)
    while True:
        asked_at = survey.links.now()
        pulses, errors = survey.request(first.keys() - survey.errors.keys(), lambda client: client.pulse())
        slack_ms = round(1000 * (survey.links.now() - asked_at))
        survey.errors |= errors

        silent = {site for site in silent & pulses.keys() if pulses[site].job_ms <= first[site].newest_ms}
        if not errors and (not silent or asked_at >= deadline):
            return pulses, slack_ms, {site: pulses[site].newest_ms > first[site].newest_ms for site in silent}
        survey.pause(WAIT_S)


def _state(survey: Survey, site: str) -> str:
    if survey.membership.is_sealed(site):
        return "left" if survey.membership.has_left(site) else "sealed"
    if site in survey.errors:
        return "unreachable"
    return "member" if survey.error(site) is None else "refused"


def _member_problem(survey: Survey, site: str, down: dict[str, bool]) -> str | None:
    if (error := survey.error(site)) is not None:
        return str(error)
    if site in down:
        effect = "A standby samples, so only live subscribers continue" if down[site] else "Its subscribers wait"
        return f"Job is down: the job of site {site!r} appends no slices. {effect}. Start the job"
    if survey.membership.entries - survey.responses[site].entries:
        return f"Records missing: {site!r} lacks some that other sites have. Run `totalorder sites join`"
    return None


def _sealed_problem(survey: Survey, site: str, pulse: Pulse | None) -> str | None:
    """A sealed site may be down or unreachable."""
    membership, rejoin = survey.membership, f"`totalorder sites rejoin {site}`"
    sealed_ms = membership.absences(site)[-1].sealed_ms
    if pulse is None or survey.error(site) is not None or pulse.newest_ms <= sealed_ms:
        return None

    if membership.has_left(site):
        results, errors = survey.request([site], lambda client: client.topics_after(sealed_ms))
        if not results.get(site):
            return str(errors[site]) if errors else None
        topics = ", ".join(results[site])
        return f"Events after leaving: {site!r} has some in {topics} that are in no order. Publish them at a member"
    if membership.is_new(site):
        return f"Site is not in the order yet: {site!r} joined sealed. Add it to all subscribers, and run {rejoin}"
    return (
        f"Sealed site is writing: {site!r} has slices {(pulse.newest_ms - sealed_ms) / 1000:,.1f} s beyond its seal. "
        f"Subscribers of several sites do not get those events until {rejoin}"
    )
