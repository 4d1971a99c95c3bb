"""The state recovered from Kafka equals the lost state, wherever the job was killed."""

import random
from contextlib import suppress
from dataclasses import replace

import pytest
from builders.recovery_history import History, Record, canonical, config_of

from totalorder.errors import Contradiction, StateError
from totalorder.sequencer.batch import Batch, Row
from totalorder.sequencer.engine import step
from totalorder.sequencer.recovery import ControlLog, StampsLog, Verdicts
from totalorder.sequencer.wire.control import (
    Claim,
    Renew,
    Subscribe,
    encode_answer,
    encode_claim,
    encode_request,
)
from totalorder.sequencer.wire.signing import Signatures
from totalorder.sequencer.wire.stamps_codec import encode_stamps


def history(seed: int, batches: int = 20) -> History:
    rng = random.Random(seed)
    made = History(rng, config_of(rng))
    made.run(batches)
    return made


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(30))
def test_recovery_rebuilds_the_state_that_was_lost(seed: int) -> None:
    lost = history(seed)
    made, log = lost.recovery()
    assert not log.begun()
    assert canonical(made.result) == canonical(lost.state)
    assert made.control.next_offset <= lost.handed_over


def is_refused(lost: History) -> bool:
    with suppress(StateError):
        lost.recovery()
        return False
    return True


def test_signed_requests_are_recovered_only_with_their_keys() -> None:
    refused = 0
    for seed in range(6):
        rng = random.Random(seed)
        lost = History(rng, config_of(rng), signatures=Signatures(keys=("k" * 32,), domain="d"))
        lost.run(20)
        made, _ = lost.recovery()
        assert canonical(made.result) == canonical(lost.state)
        lost.signatures = Signatures(keys=("another" * 5,), domain="d")
        refused += is_refused(lost)
    assert refused >= 4, "some histories must have no successful subscription"


OLD, NEW = "old" * 11, "new" * 11


def with_a_new_key(seed: int) -> History:
    """The new key signs before the job has it. The job then has both keys, then only the new one.

    The last batch has no request.
    """
    rng, new = random.Random(seed), Signatures(keys=(NEW,), domain="d")
    lost = History(rng, config_of(rng), to_come=new)
    for keys in ((OLD,), (OLD, NEW), (NEW,)):
        lost.signatures = Signatures(keys=keys, domain="d")
        lost.run(10)
    lost.write(Batch.of(lost.time_ms, [Row("last", 0, 0, topic="T", topic_id="id")], cut=lost.cut + 1), None)
    return lost


@pytest.mark.parametrize("seed", range(10))
def test_request_refused_before_its_key_was_added_stays_refused(seed: int) -> None:
    lost = with_a_new_key(seed)
    lost.former_keys = (OLD,)
    made, _ = lost.recovery()
    assert canonical(made.result) == canonical(lost.state)


@pytest.mark.slow
@pytest.mark.parametrize("keys", [(OLD,), (NEW,), ()])
@pytest.mark.parametrize("seed", range(10))
def test_missing_former_key_never_gives_a_wrong_state(seed: int, keys: tuple[str, ...]) -> None:
    lost = with_a_new_key(seed)
    lost.signatures = Signatures(keys=keys, domain="d") if keys else None
    with suppress(StateError):
        assert canonical(lost.recovery()[0].result) == canonical(lost.state)


@pytest.mark.parametrize(("keys", "why"), [((NEW,), "offset 1 .* accepted as signed"), ((), "offset 2 .* as unsigned")])
@pytest.mark.parametrize("version", [4, 5])
def test_missing_key_is_reported_even_if_no_digest_differs(keys: tuple[str, ...], why: str, version: int) -> None:
    """A renewal changes no stamp, and in format 4 no digest."""
    rng, both = random.Random(0), Signatures(keys=(OLD, NEW), domain="d")
    lost = History(rng, config_of(rng), signatures=both, stamps_version=version)
    subscribe = Subscribe(id="a", generation=1, nonce="n", topics=("T",), lease_s=30, stamps_ends={})
    renew, new = Renew(id="a", generation=1, nonce="n"), Signatures(keys=(NEW,), domain="d").signer("a")
    lost.control = [encode_request(subscribe, new), encode_request(renew, both.signer("a")), encode_request(renew)]
    for offset, value in enumerate(lost.control):
        lost.write(Batch.of(1_000 + offset, [Row("d.control", 0, offset, control=value)], cut=offset + 1), None)
    lost.signatures = Signatures(keys=keys, domain="d") if keys else None
    with pytest.raises(StateError, match=why):
        lost.recovery()


def signed_by_the_old_key(keys: tuple[str, ...], *, shown: bool, answered: bool) -> History:
    """The last batch ran with these keys, and the job now has only the new one.

    `shown` means that the stamps reveal whether the requests took effect, and `answered` means that the grants do.
    """
    rng, old = random.Random(0), Signatures(keys=(OLD,), domain="d")
    lost = History(rng, config_of(rng), signatures=old, former_keys=(OLD,))
    for offset, topics in enumerate([("T", "X"), ("T", "X"), ("T", "Y")] if shown else [("T",), ("T",)]):
        request = Subscribe(id=f"a{offset}", generation=1, nonce="n", topics=topics, lease_s=0, stamps_ends={})
        lost.control.append(encode_request(request, old.signer(request.id)))
    rows = [Row("d.control", 0, offset, control=value) for offset, value in enumerate(lost.control)]
    lost.write(Batch.of(1_000, [rows[0], Row("k", 0, 0, topic="T", topic_id="id")], cut=1), None)
    lost.signatures, before = Signatures(keys=keys, domain="d"), len(lost.answers)
    lost.write(Batch.of(2_000, [*rows[1:], Row("k", 0, 1, topic="T", topic_id="id")], cut=2), None)
    if not answered:
        del lost.answers[before:]
    lost.signatures = Signatures(keys=(NEW,), domain="d")
    return lost


@pytest.mark.parametrize("shown", [False, True])
def test_removed_key_does_not_verify_an_unanswered_request(shown: bool) -> None:
    lost = signed_by_the_old_key((NEW,), shown=shown, answered=False)
    made, _ = lost.recovery()
    assert canonical(made.result) == canonical(lost.state)
    assert list(made.state.cold.subscriptions) == ["a0"]


@pytest.mark.parametrize("shown", [False, True])
def test_removed_key_verifies_a_request_that_was_granted(shown: bool) -> None:
    lost = signed_by_the_old_key((NEW, OLD), shown=shown, answered=True)
    made, _ = lost.recovery()
    assert canonical(made.result) == canonical(lost.state)
    assert "a1" in made.state.cold.subscriptions


def test_grant_visible_only_in_stamps_needs_the_keys_of_the_crashed_job() -> None:
    """Trying every removed key would accept signatures from a key that was revoked long before."""
    lost = signed_by_the_old_key((NEW, OLD), shown=True, answered=False)
    with pytest.raises(StateError, match="does not follow from the control topic"):
        lost.recovery()
    lost.signatures = Signatures(keys=(NEW, OLD), domain="d")
    assert canonical(lost.recovery()[0].result) == canonical(lost.state)


@pytest.mark.parametrize(
    ("ran", "now", "said"), [((NEW,), (NEW, OLD), "rejected as unsigned"), ((NEW, OLD), (NEW,), "accepted as signed")]
)
def test_batch_is_not_replayed_with_keys_that_change_its_responses(
    ran: tuple[str, ...], now: tuple[str, ...], said: str
) -> None:
    lost = signed_by_the_old_key(ran, shown=False, answered=True)
    requests, other = [(1, lost.control[1])], Signatures(keys=now, domain="d")
    Verdicts.of(lost.answers).require_same(requests, Signatures(keys=ran, domain="d"))
    Verdicts.of(lost.answers[:-1]).require_same(requests, other)
    with pytest.raises(StateError, match=f"control offset 1 was {said}"):
        Verdicts.of(lost.answers).require_same(requests, other)


def test_a_split_before_the_first_batch_gives_the_state_that_a_later_recovery_finds() -> None:
    rng = random.Random(0)
    lost = History(rng, config_of(rng))
    more = replace(lost.config, stamps_partitions=2 * lost.config.stamps_partitions)
    (made, _), (later, _) = lost.recovery(), lost.recovery(more)
    made.config = more
    assert canonical(made.result) == canonical(later.result)


@pytest.mark.parametrize("seed", range(30))
def test_batch_interrupted_anywhere_is_detected_and_reproduced(seed: int) -> None:
    lost = history(seed, batches=12)
    batch = lost.next_batch()
    before = canonical(lost.state)
    whole = History(random.Random(0), lost.config)
    whole.state, whole.starts = lost.state, lost.starts
    size = whole.write(batch, None)
    crash_after = lost.rng.randint(0, size)
    answered = len(lost.answers)
    lost.write(batch, crash_after)
    made, log = lost.recovery()
    if made.batch == whole.state.hot.batch:  # all stamps had been written
        assert canonical(made.result) == canonical(whole.state)
        assert not log.begun()
        assert (made.unanswered is None) == (len(lost.answers) - answered == len(whole.answers))
        return
    assert canonical(made.result) == before
    begun = log.begun()
    assert all((one.batch, one.time_ms, one.cut) == (made.batch + 1, batch.time_ms, batch.cut) for one in begun)
    after, effects = made.run(batch, made.state)
    assert canonical(after) == canonical(whole.state)
    digests = {one.partition: one.digest for one in effects.stamps}
    assert all(digests[one.partition] == one.digest for one in begun)
    answers = [encode_answer(answer) for answer in effects.answers]
    assert [encode_answer(answer) for answer in lost.answers[answered:]] == answers[: len(lost.answers) - answered]


@pytest.mark.parametrize("seed", range(8))
def test_recovered_state_continues_with_the_same_stamps(seed: int) -> None:
    lost = history(seed)
    made, _ = lost.recovery()
    done = len(lost.stamped)
    for _ in range(5):
        batch = lost.next_batch()
        lost.write(batch, None)
        made.advance(*made.run(batch, made.state))
        if len(lost.stamped) == done:
            continue
        expected = {one.partition: one.digest for one in lost.stamped[done:]}
        assert {one.partition: one.digest for one in made.last} == expected
        done = len(lost.stamped)


def begun_parts(lost: History, at: int) -> list[Record]:
    """Returns the first part of each multi-part batch."""
    return [record for record in lost.stamps[at] if record[1]["part"] == b"0" and record[1]["parts"] != b"1"]


def test_only_parts_of_the_next_batch_count_as_a_partly_written_batch() -> None:
    lost = next(found for seed in range(99) if begun_parts(found := history(seed), 0))
    lost.stamps[0].append(begun_parts(lost, 0)[0])
    made, log = lost.recovery()
    assert not log.begun()
    whole = History(random.Random(0), lost.config)
    whole.state, whole.starts = lost.state, lost.starts
    while not begun_parts(whole, 0):
        batch = lost.next_batch()
        whole.stamps[0].clear()
        whole.write(batch, None)
        whole.state = lost.state
    lost.stamps[0].append(begun_parts(whole, 0)[0])
    _, log = lost.recovery()
    assert [(one.partition, one.batch, one.time_ms) for one in log.begun()] == [(0, made.batch + 1, batch.time_ms)]


def test_each_batch_is_replayed_in_its_own_format() -> None:
    rng = random.Random(0)
    lost = History(rng, config_of(rng), stamps_version=4)
    lost.run(6)
    lost.stamps_version = 5
    lost.run(6)
    assert {one.version for one in lost.stamped} == {4, 5}
    assert canonical(lost.recovery()[0].result) == canonical(lost.state)


def test_stamps_with_the_right_digest_and_another_content_are_refused() -> None:
    """The digest covers only the input. A topic sequence number is part of the content."""
    lost = history(0, batches=6)
    right = next(one for one in reversed(lost.stamped) if len(one.rows))
    wrong = replace(right, rows=replace(right.rows, n=right.rows.n + 1)).with_checksum()
    earlier = [record for record in lost.stamps[right.partition] if int(record[1]["batch"]) < right.batch]
    lost.stamps[right.partition] = [*earlier, *((part.value, dict(part.headers)) for part in encode_stamps(wrong))]
    with pytest.raises(StateError, match=f"does not match the stamps: batch {right.batch}"):
        lost.recovery()


def test_later_incarnation_continues_from_an_earlier_one() -> None:
    lost = history(3)
    made, _ = lost.recovery()
    cold = made.result.cold
    lost.state = replace(made.result, cold=replace(cold, config=replace(cold.config, incarnation=2)))
    lost.run(10)
    again, _ = lost.recovery()
    assert canonical(again.result) == canonical(lost.state)
    assert again.state.cold.config.incarnation == 2


# --- errors -----------------------------------------------------------------------------------------------------------


def test_deleted_stamps_are_detected() -> None:
    lost = history(1)
    log = StampsLog("d", lost.config.stamps_partitions)
    headers = [dict(headers) for _, headers in lost.stamps[0]]
    second = next(at for at, found in enumerate(headers) if found["batch"] == b"2")
    value, found = lost.stamps[0][second]
    with pytest.raises(StateError, match="goes from batch 0 to 2"):
        log.add(0, value, found, 7)


def test_other_settings_are_refused() -> None:
    lost = next(found for seed in range(99) if (found := history(seed)).config.keyframe_every == 3)
    config = lost.config
    with pytest.raises(StateError, match="keyframe_every is 2"):
        lost.recovery(replace(config, keyframe_every=2))
    with pytest.raises(StateError, match=f"min_subscriptions = {config.min_subscriptions}"):
        lost.recovery(replace(config, min_subscriptions=3 - config.min_subscriptions))
    with pytest.raises(StateError, match=f"stamps_partitions = {config.stamps_partitions}"):
        lost.recovery(replace(config, stamps_partitions=config.stamps_partitions + 1))


def test_a_changed_request_is_refused() -> None:
    """Recovery must fail if the stamps contradict a subscription."""
    refused = 0
    for seed in range(12):
        lost = history(seed)
        lost.control = [value.replace(b'"subscribe"', b'"subscribed"') for value in lost.control]
        try:
            lost.recovery()
        except StateError:
            refused += 1
    assert refused > 8


def test_control_that_was_cut_short_is_refused() -> None:
    lost = next(found for seed in range(99) if (found := history(seed)).state.hot.control_g)
    lost.control.clear()
    with pytest.raises(StateError, match="more requests than the control topic has"):
        lost.recovery()


def test_partitions_that_are_two_triggers_apart_are_refused() -> None:
    lost = next(found for seed in range(99) if (found := history(seed)).config.stamps_partitions > 1)
    last = {headers["batch"] for _, headers in lost.stamps[1][-2:]} | {lost.stamps[1][-1][1]["batch"]}
    lost.stamps[1] = [record for record in lost.stamps[1] if int(record[1]["batch"]) < int(max(last, key=int)) - 1]
    _, log = lost.recovery()
    with pytest.raises(StateError, match="some partitions lack batch"):
        log.begun()


def test_two_contents_of_one_batch_are_a_contradiction() -> None:
    lost, other = history(7, batches=10), history(7, batches=9)
    done = len(other.stamps[0])
    other.time_ms += 1
    other.run(1)
    assert len(other.stamps[0]) > done, "this seed does not exercise the case"
    lost.stamps[0] += other.stamps[0][done:]
    with pytest.raises(Contradiction, match="twice"):
        lost.recovery()


def test_a_job_whose_domain_was_taken_over_stops() -> None:
    lost = history(2)
    state = lost.state

    def claimed(incarnation: int, offset: int) -> Batch:
        claim = encode_claim(Claim(incarnation=incarnation, owner="recovered"))
        return Batch.of(lost.time_ms, [Row("d.control", 0, offset, control=claim)], cut=lost.cut + 1)

    with pytest.raises(StateError, match=r"taken over: .* belongs to checkpoint recovered \(incarnation 2\)"):
        step(state, claimed(2, 900), {}, claimed_at=899)
    for incarnation, offset in ((1, 900), (3, 900), (2, 899), (2, 3)):  # not the next incarnation, or too early
        assert step(state, claimed(incarnation, offset), {}, claimed_at=899)[0] is state


def test_control_log_returns_the_next_offset_and_skips_claims() -> None:
    log = ControlLog([(3, b"a"), (4, encode_claim(Claim(incarnation=1, owner="o"))), (7, b"b")], Verdicts.of(()))
    assert log.upcoming() == 3
    assert log.take(1) == [(3, b"a")]
    assert (log.next_offset, log.upcoming()) == (4, 7)
    assert log.take(1) == [(7, b"b")]
    assert log.upcoming() is None
