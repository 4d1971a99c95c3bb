"""A standby tells the database of the active process from a copy, however their steps interleave."""

import random

import pytest

from totalorder.subscriber.standby.messages import Message, decode_message, encode_message
from totalorder.subscriber.standby.same_database import Evidence, Row, Verdict


def done(number, row):
    return Message(kind="done", standby="s", number=number, digest="d", active="a", verified="", row=row)


def verdicts(seed, *, is_copy):
    """Yield each verdict, and whether the standby's database had all that the response covers."""
    rng = random.Random(seed)
    evidence = Evidence()
    version = sent = 0
    responses = []
    for _ in range(60):
        step = rng.choice(["commit", "request", "request", "receive", "receive"])
        if step == "commit":
            version += 1
        elif step == "request":
            sent += 1
            responses.append(done(sent, str(version)))
        elif responses:
            response = responses.pop(rng.randrange(len(responses)))
            own = 0 if is_copy else version
            yield evidence.judge(response, Row("a", str(own)), sent=sent), own >= int(response.row)


def test_a_shared_database_is_never_refused():
    for seed in range(300):
        found = {verdict for verdict, _ in verdicts(seed, is_copy=False)}
        assert Verdict.OTHER not in found
        assert Verdict.SHARED in found


def test_a_copy_is_never_accepted_while_it_is_stale():
    for seed in range(300):
        found = set(verdicts(seed, is_copy=True))
        assert found <= {(Verdict.CURRENT, True), (Verdict.UNKNOWN, False), (Verdict.OTHER, False)}
        assert (Verdict.OTHER, False) in found


@pytest.mark.parametrize(("nonce", "expected"), [("a", Verdict.CURRENT), ("b", Verdict.UNKNOWN)])
def test_the_response_of_an_earlier_release_counts_if_the_row_names_its_process(nonce, expected):
    assert Evidence().judge(done(1, None), Row(nonce, "1"), sent=1) is expected


def test_the_fields_survive_their_record():
    assert decode_message(encode_message(done(1, "row"))) == done(1, "row")
