"""The rules of the standby election, by example and in a seeded simulation."""

import random

import pytest

from totalorder.subscriber.standby.election import (
    HEARTBEAT_S,
    SILENCE_S,
    Candidate,
    Election,
    Notice,
    decode_notice,
    encode_notice,
    key_of,
)

A, B, C = (Candidate.of(nonce, ["orders"], None) for nonce in "abc")


def test_the_first_claim_of_a_term_wins():
    views = {each: Election(each) for each in (A, B)}
    for claim in [view.claim(0) for view in views.values()]:
        for view in views.values():
            view.note(claim, 0)
    assert [view.is_won for view in views.values()] == [True, False]


def test_a_replaced_process_can_neither_return_nor_release():
    view = Election(C)
    view.note(Notice(kind="claim", term=2, candidate=B), 0)
    for kind in ("heartbeat", "release"):
        assert not view.note(Notice(kind=kind, term=1, candidate=A), 5)
    assert view.claim(SILENCE_S - 0.1) is None
    assert view.claim(SILENCE_S).term == 3


def test_a_heartbeat_corrects_a_view_that_began_at_a_lost_claim():
    view = Election(C)
    view.note(Notice(kind="claim", term=1, candidate=B), 0)
    view.note(Notice(kind="heartbeat", term=1, candidate=A), 5)
    assert (view.active, view.claim(SILENCE_S + 1)) == (A, None)


def test_notice_encoding_is_stable():
    notice = Notice(kind="heartbeat", term=3, candidate=Candidate.of("n", ["b", "a"], None))
    value = b'{"description":"topics a, b","digest":"%s","kind":"heartbeat","nonce":"n","term":3,"v":1}'
    assert encode_notice(notice) == value % notice.candidate.digest.encode()
    assert (decode_notice(encode_notice(notice)), key_of("billing")) == (notice, b"/standby/billing")
    assert Candidate.of("n", ["a", "b"], None) == notice.candidate != Candidate.of("n", [], "a|b")
    assert decode_notice(
        encode_notice(Notice(kind="claim", term=1, candidate=Candidate.of("n", ["😀" * 249] * 99, None)))
    )


@pytest.mark.parametrize(
    "value", [None, b"", b"[]", b"7", b'{"v":2}', b'{"v":1,"kind":"claim"}', b"[" * 3_000, b"\xff"]
)
def test_other_records_are_ignored(value):
    assert decode_notice(value) is None


@pytest.mark.parametrize("seed", range(8))
def test_one_process_is_active_and_is_replaced_in_time(seed):
    """Processes join, crash and stop, and read the log with random delays of less than a second."""
    rng, log, waiting, active = random.Random(seed), [], {}, {}
    vacant_since, bound_s, terms = 0.0, 2.0, 0
    for tick in range(6_000):
        now = tick / 10
        while len(waiting) < 3:
            me = Candidate.of(f"{tick}-{len(waiting)}", ["orders"], None)
            waiting[me] = [Election(me), len(log)]
            for notice in log[-rng.randint(8, 30) :]:
                waiting[me][0].note(notice, now)
            if not active and bound_s > 2:
                break
        for me, (view, read) in list(waiting.items()):
            if tick % 5 and rng.random() < 0.6:
                continue
            for notice in log[read:]:
                view.note(notice, now)
            waiting[me][1] = len(log)
            if view.is_won:
                active[me], terms = view.term, terms + 1
                del waiting[me]
            elif claim := view.claim(now):
                log.append(claim)
        assert len(active) <= 1
        assert active or now - vacant_since <= bound_s
        for me, term in list(active.items()):
            if rng.random() < 0.01:
                is_clean = rng.random() < 0.5
                log += [Notice(kind="release", term=term, candidate=me)] * is_clean
                vacant_since, bound_s = now, 2.0 if is_clean else SILENCE_S + 2
                del active[me]
            elif tick % round(10 * HEARTBEAT_S) == 0:
                log.append(Notice(kind="heartbeat", term=term, candidate=me))
    assert terms > 20
