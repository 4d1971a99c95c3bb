"""The messages of a standby's `sync`, and the active process's choice of responses."""

import random

import pytest

from totalorder.subscriber.standby.messages import Message, decode_message, encode_message, key_of
from totalorder.subscriber.standby.responder import MAX_ROUNDS, Rounds
from totalorder.subscriber.sync.tracker import Reason

RECORD = b'{"active":"a","digest":"d","kind":"done","number":7,"remedy":"","standby":"s","v":1,"what":""}'


def test_the_format():
    message = Message(kind="done", standby="s", number=7, digest="d", active="a")
    assert encode_message(message) == RECORD
    assert decode_message(RECORD) == message
    assert key_of("billing") == b"/sync/billing"


@pytest.mark.parametrize(
    "value",
    [None, b"\xff", b"[]", b"{}", *(RECORD.replace(*pair) for pair in [(b"1", b"2"), (b"7", b"-7"), (b"done", b"x")])],
)
def test_other_records_are_ignored(value):
    assert decode_message(value) is None


@pytest.mark.parametrize("lag", [0, 3, 5 * MAX_ROUNDS])
def test_responses_are_never_early_and_keep_coming_with_bounded_calls(lag):
    """Each step writes an event and a request, both with the step's number. Events are applied `lag` steps later."""
    calls, requested, responded = set(), {}, {}

    class Call:
        def __init__(self):
            self.target = step
            calls.add(self)

        def is_done(self):
            return self.target <= step - lag

        def close(self):
            calls.remove(self)

        def reason(self):
            return Reason("the backlog", "")

    rng, rounds = random.Random(1), Rounds("active", Call)
    for step in range(1_000 + lag):
        standbys = [rng.choice("abc")] if step < 1_000 else []
        requested |= dict.fromkeys(standbys, step)
        requests = [Message(kind="request", standby=name, number=step, digest="") for name in standbys]
        responded |= {each.standby: each.number for each in rounds.step(requests, step / 100) if each.kind == "done"}
        assert max(responded.values(), default=-lag) <= step - lag
        assert max(responded.values(), default=0) >= step - 2 * lag
        assert len(calls) <= MAX_ROUNDS
    assert responded == requested
    assert not calls
