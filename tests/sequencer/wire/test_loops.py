"""Both builds of the loops over stamps agree with plain definitions."""

import random
from itertools import accumulate, chain

import numpy as np
import pytest
from harness.native import interpreted

from totalorder.sequencer.wire.loops import kernel as compiled
from totalorder.subscriber.delivery.rows import are_next, clock_columns, renumber


@pytest.fixture(params=[compiled, interpreted(compiled)], ids=["compiled", "python"])
def kernel(request):
    return request.param


def ints(values):
    return np.array(list(values), np.int64)


def cases():
    """Yields topic ids that are dense, sparse or huge, and a column of them."""
    for seed in range(150):
        rng = random.Random(seed)
        ids = sorted(rng.sample(range(rng.choice([20, 100, 2**62])), rng.choice([1, 3, 20])))
        yield rng, ids, rng.choices(ids, k=rng.choice([0, 1, 5, 40]))


def packed(gates):
    return ints(accumulate(map(len, gates), initial=0)), ints(chain(*gates)).reshape(-1, 2).T.copy()


def test_tallies_and_groups(kernel):
    for _, _, column in cases():
        rows = {value: [at for at, each in enumerate(column) if each == value] for value in sorted(set(column))}
        assert kernel.tally(ints(column)) == [(value, len(at), at[-1]) for value, at in rows.items()]

        order, places = ints(column), ints(column)
        spans = kernel.group(ints(column), order, places)
        assert [(value, order[start:end].tolist()) for value, start, end in spans] == list(rows.items())
        assert order[places].tolist() == list(range(len(column)))


def test_steps_add_up_within_each_group(kernel):
    for rng, ids, column in cases():
        groups, values, steps = ints(map(ids.index, column)), ints(rng.randrange(99) for _ in column), ints(column)
        kernel.steps_within(values, groups, len(ids), steps)
        assert all((steps[groups == group].cumsum() == values[groups == group]).all() for group in groups)


def test_gates_are_taken_and_filtered(kernel):
    for rng, ids, column in cases():
        gates = [[(topic, rng.randrange(9)) for topic in ids if rng.random() < 0.5] for _ in column]
        at, kept = rng.sample(range(len(column)), len(column) // 2), [one for one in ids if rng.random() < 0.6]
        (starts, table), new_starts = packed(gates), ints([9, *at])
        taken = kernel.take_gates(starts, *table, ints(at), new_starts)
        kernel.keep_gates(ints(column)[at], new_starts, taken, ints(kept))

        starts, table = packed(
            [[(one, n) for one, n in gates[row] if one in kept and one != column[row]] for row in at]
        )
        assert new_starts.tolist() == starts.tolist()
        assert taken[:, : starts[-1]].tolist() == table.tolist()


def test_checks_stop_at_the_first_wrong_row(kernel):
    for rng, ids, column in cases():
        before, wrong = {topic: rng.randrange(9) for topic in ids}, rng.randint(0, len(column))
        clock, gates, n = dict(before), [], []
        for row, topic in enumerate(column):
            gates.append([(other := rng.choice(ids), clock[other] + (1 if row == wrong else rng.choice([-1, 0])))])
            clock[topic] += 1
            n.append(clock[topic] + (row == wrong) * rng.choice([-1, 1]))

        topics, (starts, table) = ints(column), packed(gates)
        assert kernel.count_open(topics, starts, table, *clock_columns(before, topics, table[0])) == wrong
        assert kernel.count_consecutive(topics, ints(n), *clock_columns(before, topics)) == wrong
        assert kernel.count_rising(ints(row - (row == wrong) for row in range(len(column))), -1) == wrong


def test_an_index_out_of_range_raises(kernel):
    with pytest.raises(IndexError):
        kernel.count_consecutive(ints([5]), ints([1]), ints([4]), ints([0]))
    with pytest.raises(IndexError):
        kernel.group(ints([1, 2]), ints([0]), ints([0]))


def test_renumbering_handles_any_range():
    for _, ids, column in cases():
        assert not column or renumber(ints(column), ids.index).tolist() == list(map(ids.index, column))


@pytest.mark.parametrize("n", [[4, 5, 6], [3, 5, 6], [4, 4, 6], [4, 5, 7], [5, 4, 6]])
def test_only_a_column_that_counts_up_is_next(n):
    assert are_next(ints(n), 4) == (n == [4, 5, 6])
