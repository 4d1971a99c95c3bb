"""Decides which checkpoint owns a domain: the first claim on the control topic wins (docs/adr/0013)."""

from collections.abc import Iterator
from dataclasses import dataclass

from totalorder.config import Settings
from totalorder.errors import PreflightFailed
from totalorder.kafka.log import writer
from totalorder.kafka.log.reader import LogReader
from totalorder.sequencer.wire.control import Claim, claim_in, encode_claim
from totalorder.streaming.checkpoint.domain_record import DomainRecord


@dataclass(frozen=True, kw_only=True)
class FirstClaim:
    """The winning claim: its owner's identity and its offset on the control topic."""

    owner: str
    offset: int


def known(settings: Settings, before: int | None = None) -> dict[int, FirstClaim]:
    """Returns the winning claim of every incarnation so far, or below offset `before`. Can raise BrokerUnavailable.

    A claim counts only after a claim for the previous incarnation. Otherwise a stray claim could reserve a future one.
    A trimmed topic starts with a repetition of a winning claim, which stands for all claims up to it (`trimming`).
    """
    found: dict[int, FirstClaim] = {}
    with LogReader.of(settings) as reader:
        ((start, _),) = reader.held({settings.own_topics.control: 1}).values()
        for offset, claim in _claims(reader, settings, 0, before):
            if claim.incarnation == max(found, default=0) + 1 or 0 < start == offset:
                found[claim.incarnation] = FirstClaim(owner=claim.owner, offset=offset)
    return found


def hold(settings: Settings, record: DomainRecord) -> FirstClaim:
    """Claims the domain for a checkpoint whose record is already saved. Raises PreflightFailed if another was first.

    Only the records up to the new claim's offset count, so every reader reaches the same result.
    """
    claim = _claim_of(record)
    offset = repeat(settings, record)
    first = known(settings, offset + 1).get(claim.incarnation)
    if first is None:
        raise PreflightFailed(f"Cannot claim incarnation {claim.incarnation}: the previous one has no valid claim")
    if first.owner != record.identity:
        raise PreflightFailed(is_anothers(settings, first))
    return first


def repeat(settings: Settings, record: DomainRecord) -> int:
    """Writes the checkpoint's claim and returns its offset.

    If the checkpoint already owns the domain, the repeated claim makes its workers write a snapshot.
    """
    return writer.write(settings, settings.own_topics.control, encode_claim(_claim_of(record)))


def _claim_of(record: DomainRecord) -> Claim:
    return Claim(incarnation=record.incarnation, owner=record.identity)


def successor(settings: Settings, record: DomainRecord, from_offset: int) -> FirstClaim | None:
    """Returns the claim with which a recovered checkpoint took over the domain, or None.

    The search starts at the given offset of the control topic. The job stops when it reads such a claim, so completed
    batches cannot contain one.
    """
    own = -1 if record.claim is None else record.claim
    with LogReader.of(settings) as reader:
        for offset, claim in _claims(reader, settings, max(from_offset, own + 1), None):
            if claim.incarnation == record.incarnation + 1:
                return FirstClaim(owner=claim.owner, offset=offset)
    return None


def is_anothers(settings: Settings, first: FirstClaim) -> str:
    """Returns the error text for a domain that another checkpoint has claimed."""
    return (
        f"Domain belongs to another checkpoint: {settings.domain} was claimed at offset {first.offset} of "
        f"{settings.own_topics.control} by the checkpoint with identity {first.owner} in its domain.json, not by "
        f"{settings.checkpoint_dir}. Use that checkpoint or another domain. If the checkpoint is lost, rebuild it with "
        "`totalorder recover`. If nothing was stamped yet, delete all of the domain's topics"
    )


def _claims(reader: LogReader, settings: Settings, from_offset: int, before: int | None) -> Iterator[tuple[int, Claim]]:
    """Yields the offset and claim of each claim record in the given offset range of the control topic."""
    ((control, (begin, end)),) = reader.held({settings.own_topics.control: 1}).items()
    ranges = {control: (max(begin, from_offset), end if before is None else before)}
    for record in reader.records(ranges):
        if (claim := claim_in(record.value)) is not None:
            yield record.offset, claim
