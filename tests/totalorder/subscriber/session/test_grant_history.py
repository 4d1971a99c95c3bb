"""How a starting process interprets the existing records of the grants topic."""

from collections.abc import Sequence
from dataclasses import replace
from typing import Any

import pytest
from builders.delivery_input import ended, grant

from totalorder.sequencer.wire.control import Answer, Ended, Grant, Retired, Skipped
from totalorder.subscriber.session.grant_history import GrantHistory

_SENDER: Any = {"id": "sequencer", "nonce": "s", "batch": 2, "incarnation": 1}
RETIRED = Retired(**_SENDER, g=3, offset=3, topic="a", topic_id="id-a", lost={})
SKIPPED = Skipped(**_SENDER, g=4, offset=4, topic="b", topic_id="id-b", lost={0: (1, 2)})


def granted(g: int, topics: str = "a", *, nonce: str = "former", generation: int = 1) -> Grant:
    return grant(topics, g=g, clock=dict.fromkeys(topics, 0), nonce=nonce, generation=generation)


def over(g: int, reason: str) -> Ended:
    return ended(reason, generation=1, g=g, clock={"a": 0})


def of_another(g: int) -> Answer:
    return replace(granted(g), id="another")


def history(*answers: Answer) -> GrantHistory:
    made = GrantHistory(id="s", nonce="me")
    for answer in answers:
        made.note(answer)
    return made


def test_history_keeps_own_responses_losses_and_the_last_response() -> None:
    """The last response shows how far grants reach, whichever id it is for."""
    kept: list[Answer] = [granted(2), RETIRED, SKIPPED, over(6, "expired")]
    assert history(of_another(1), *kept, of_another(7)).answers == [*kept, of_another(7)]
    assert history(of_another(1), *kept, of_another(7), granted(8)).answers == [*kept, granted(8)]


@pytest.mark.parametrize(
    ("answers", "owed_from"),
    [
        ([], None),
        ([granted(2), granted(4, generation=2)], 2),
        ([granted(2), over(3, "expired"), granted(4, generation=2)], 2),
        ([granted(2), over(3, "unsubscribed"), granted(4), granted(5, generation=2)], 4),
        ([granted(2), over(3, "unsubscribed")], None),
        # A replaced job repeats its responses, even after those of its successor.
        ([granted(2), over(3, "unsubscribed"), granted(2)], None),
        ([of_another(2)], None),
    ],
)
def test_unsaved_grant_is_the_first_since_the_last_unsubscribe(
    answers: Sequence[Answer], owed_from: int | None
) -> None:
    found = history(*answers, granted(9, nonce="me", generation=3)).never_saved()
    assert (found.g if found is not None else None) == owed_from


def test_own_grants_do_not_count_as_unsaved() -> None:
    assert history(granted(2, nonce="me"), granted(4, nonce="me", generation=2)).never_saved() is None


@pytest.mark.parametrize(
    ("answers", "held"),
    [
        ([], ""),
        ([granted(2, "a"), granted(4, "ab")], "ab"),
        ([granted(2, "ab"), over(3, "expired")], "ab"),
        ([granted(2, "ab"), over(3, "unsubscribed")], ""),
        ([granted(2, "ab"), over(3, "unsubscribed"), granted(4, "a")], "a"),
        ([granted(2, "a"), granted(4, "ab"), granted(2, "a")], "ab"),
        ([granted(2, "a"), of_another(3)], "a"),
    ],
)
def test_id_holds_its_last_granted_topics_until_it_unsubscribes(answers: Sequence[Answer], held: str) -> None:
    assert history(*answers).held() == tuple(held)


def test_new_start_position_omits_responses_of_former_subscriptions() -> None:
    mine = granted(7, nonce="me", generation=2)
    found = history(granted(2), RETIRED, SKIPPED, over(5, "expired"), mine, granted(8, nonce="newer", generation=3))
    assert found.without_former(mine) == [RETIRED, SKIPPED, mine, granted(8, nonce="newer", generation=3)]
