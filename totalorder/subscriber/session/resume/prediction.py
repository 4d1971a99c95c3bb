"""Predicts the job's response to a request from the control topic. It has no clock and does no I/O.

The registry grants a `subscribe` if its generation follows the present one, so the first such request in the log wins.
A lease's expiry does not change the generation. Whatever else could affect the response raises NeedsJob.
"""

from collections.abc import Iterable
from typing import NamedTuple

from totalorder.sequencer.wire.control import (
    Answer,
    BadRequest,
    Ended,
    Grant,
    Renew,
    Retire,
    Skip,
    Subscribe,
    claim_in,
    may_be_kind,
    parse_request,
    without_signature,
)
from totalorder.sequencer.wire.position import AcknowledgedProgress

SIGNED = "its requests are signed, and only the job can verify them"


class NeedsJob(Exception):
    """A process cannot start without the job. The message is the reason."""


class JobResponded(NeedsJob):
    """The job has responded to the request, so the start uses that response."""


class Prediction(NamedTuple):
    """The request at control offset `offset` will be granted `generation`, with the topics of the grant `base`."""

    base: Grant
    generation: int
    nonce: str
    offset: int

    def allows(self, link: Grant | Ended) -> bool:
        """Return whether a change of the subscription may come before the predicted grant."""
        return link.g <= self.base.g or (link.generation < self.generation and _keeps(link, self.base.topics))


def last_grant(
    id: str,  # noqa: A002
    saved: AcknowledgedProgress,
    answers: Iterable[Answer],
    topics: tuple[str, ...],
    pattern: str | None,
) -> Grant:
    """Return the id's last grant. Raises NeedsJob unless the id has had these topics from the saved position on."""
    links = [one for one in (*saved.pending, *answers) if isinstance(one, Grant | Ended) and one.id == id]
    last = max(links, key=lambda link: link.g, default=None)
    if not isinstance(last, Grant) or last.g < saved.switched_g:
        raise NeedsJob("its subscription has ended or expired")
    if last.min_subscriptions != 1:
        raise NeedsJob("the domain has min_subscriptions = 2")

    patterns = {None if saved.pattern_g is None else saved.patterns[saved.pattern_g]}
    patterns |= {saved.patterns.get(link.g) for link in saved.pending if isinstance(link, Grant)}
    is_kept = all(_keeps(link, topics) for link in links if link.g >= saved.switched_g)
    if not is_kept or patterns != {pattern} or set(saved.topics.values()) != set(topics):
        raise NeedsJob("its topics have changed")
    return last


def _keeps(link: Grant | Ended, topics: tuple[str, ...]) -> bool:
    """The topics of an expired lease continue at the next grant."""
    return set(link.topics) == set(topics) if isinstance(link, Grant) else link.reason == "expired"


def predict(base: Grant, records: Iterable[tuple[int, bytes | None]], answered: int) -> Prediction:
    """Return the id's last grant once the job has processed these control records. Raises NeedsJob.

    They must include all records after the offset `answered`, which is that of the job's last response.
    """
    last = Prediction(base, base.generation, base.nonce, base.offset)
    for offset, value in records:
        if claim_in(value) is not None:
            continue
        try:
            request = parse_request(value or b"")
        except BadRequest:
            request = None

        if isinstance(request, Retire) and base.topic_by == "topic" and request.topic not in base.topics:
            continue
        if request is None or isinstance(request, Retire | Skip):
            if offset > answered:
                raise NeedsJob(f"only the job can process the record at offset {offset} of the control topic")
        elif request.id != base.id:
            continue
        elif value and may_be_kind(b'"signature"', value) and without_signature(value) != value:
            raise NeedsJob(SIGNED)
        elif not isinstance(request, Renew) and request.generation > last.generation:
            is_same = isinstance(request, Subscribe) and set(request.topics) == set(base.topics)
            if not is_same or request.generation > last.generation + 1:
                raise NeedsJob("another process has requested a change of its subscription")
            last = Prediction(base, request.generation, request.nonce, offset)
    return last
