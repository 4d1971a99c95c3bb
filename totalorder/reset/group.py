"""Moves the consumer group that the id is linked to, so that a rollback continues at the new position (docs/adr/0076).

After a move back, its consumers would otherwise continue after the repeated events. Offsets cannot record such a gap.
"""

import logging
from contextlib import closing

from totalorder.errors import BrokerUnavailable, Error
from totalorder.kafka import groups
from totalorder.reset.plan import Plan
from totalorder.sequencer.wire.position import SavedPosition
from totalorder.subscriber.group.committer import commits_of
from totalorder.subscriber.group.offsets import Author, author_of, beyond, committed, finished, of_other_ids
from totalorder.subscriber.options import Options

_LOG = logging.getLogger("totalorder.subscriber")
_HAS_MEMBERS = "it has members"


def require_idle_group(options: Options, plan: Plan) -> None:
    """Raise Error if the plan should move a group whose consumers are running."""
    if (name := _linked(plan)) and _obstacle(options, plan, name) == _HAS_MEMBERS:
        raise Error(
            f"Cannot move subscriber {options.id!r} back: its consumer group {name!r} has members",
            remedy="Stop the group's consumers first, so that the reset can move their offsets too. With --force it "
            "leaves the group alone, and the service repeats everything that they handle",
        )


def group_to_move(options: Options, plan: Plan) -> str | None:
    """Return the `group_id` for the reset's start, which then moves that group. Log a warning if it cannot."""
    if not (name := _linked(plan)):
        return None
    if obstacle := _obstacle(options, plan, name):
        _LOG.warning(
            "the reset does not move consumer group %r, because %s. The service repeats everything that the group's "
            "consumers handle before its next start",
            *(name, obstacle),
        )
        return None
    return name


def advance_group(options: Options, saved: SavedPosition | None) -> None:
    """After a move forward, raise the id's own commits. Those of the group's consumers wait for the next start."""
    if saved is None or saved.group is None or not (name := saved.group.name):
        return
    try:
        with closing(_client(options)) as client:
            own = {at: one for at, one in client.offsets(name).items() if author_of(one) == (options.domain, saved.id)}
            reached = finished(saved)
            former = committed(own, client.sources({topic for topic, _ in own}))
            if offsets := beyond({at: reached.get(at, 0) for at in former}, former):
                client.commit(name, commits_of(options.domain, saved.id, offsets))
    except Error as error:
        _LOG.warning("consumer group %r follows the reset only when the service starts: %s", name, error.what)


def _client(options: Options) -> groups.GroupClient:
    return groups.GroupClient(options.bootstrap_servers, options.kafka or {}, timeout_s=options.start_timeout_s)


def _linked(plan: Plan) -> str:
    link = plan.subscription.saved.group
    return "" if link is None or plan.keeps_group else link.name


def _obstacle(options: Options, plan: Plan, name: str) -> str:
    """Return why the group cannot be moved, or "" if it can."""
    with closing(_client(options)) as client:
        try:
            has_members, commits = client.has_members(name), client.offsets(name)
        except BrokerUnavailable:
            raise
        except Error as error:
            return error.what

    topics = {topic for topic, _ in commits if plan.subscription.choice.selects(topic)}
    if of_other_ids(commits, topics, Author(options.domain, options.id)):
        return "it is in use by another id"
    return _HAS_MEMBERS if has_members else ""
