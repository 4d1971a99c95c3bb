"""The delivery machine's table of transitions."""

from itertools import product

import pytest

from totalorder.subscriber.delivery.steps.lifecycle import TRANSITIONS, Input, Lifecycle, MachineState


def test_a_halt_or_an_end_is_final_and_every_state_is_reached():
    reached = {Lifecycle().state}
    for inputs in product(Input, repeat=4):
        life, seen = Lifecycle(), set()
        for cause in inputs:
            if cause not in TRANSITIONS[life.state]:
                break
            life.process(cause)
            seen.add(cause)
            reached.add(life.state)
            assert life.is_over == bool(seen & {Input.END, Input.DROP})
            assert life.is_halted == (Input.STAMP_GAP in seen and not life.is_over)
    assert reached == set(MachineState)


def test_an_input_without_a_transition_is_named():
    with pytest.raises(AssertionError, match="AWAITING_GRANT cannot process END"):
        Lifecycle().process(Input.END)
