"""The scheduler of concurrent batches, in seeded simulations, and the classification of statements."""

import random

import pytest

from totalorder.subscriber.handlers.batching.scheduler import Batch, BatchScheduler
from totalorder.subscriber.handlers.batching.statements import Effect, effect_of

EVENTS = 60


def conflict(one, other):
    return one is None or other is None or bool(one & other)


def numbers(job):
    return [each.item for each in job.members] if isinstance(job, Batch) else [job.item]


def scheduler_of(keys, size=100, workers=4, single=()):
    scheduler = BatchScheduler(size, workers, lambda number: number in single)
    for number, each in enumerate(keys):
        scheduler.add(number, each, 0)
    return scheduler


def test_batches_keep_the_order_of_each_key_and_never_deadlock():
    for seed in range(150):
        simulate(random.Random(seed))


def simulate(rng):
    accounts, workers, alone = rng.choice([3, 10, 100]), rng.choice([1, 2, 8]), rng.choice([0, 0.05, 0.7])
    keys = [None if rng.random() < alone else {*rng.sample(range(accounts), rng.randint(0, 3))} for _ in range(EVENTS)]
    size, single = rng.choice([1, 2, 7, 100]), set(rng.sample(range(EVENTS), 3))
    scheduler, running, unfinished, collected, retried = scheduler_of([], size, workers, single), [], [], [], set()
    added = 0
    while len(collected) < EVENTS:
        step = rng.choice(["add", "take", "take", "end"])
        if step == "add":
            for number in range(added, added := min(EVENTS, added + rng.randint(1, 20))):
                scheduler.add(number, keys[number] and [*keys[number]] * rng.randint(1, 2), 0)
                unfinished.append(number)
        elif step == "take" and scheduler.ready and len(running) < workers:
            running.append(job := scheduler.take())
            taken = numbers(job)
            assert taken == sorted(taken)
            assert len(taken) == 1 or (len(taken) <= size and not {*taken} & (single | retried))
            outside = [number for number in unfinished if number not in taken]
            assert not any(other < one and conflict(keys[one], keys[other]) for one in taken for other in outside)
        elif step == "end" and running:
            job = running.pop(rng.randrange(len(running)))
            done = rng.choice([len(numbers(job)), rng.randint(0, len(numbers(job)))])
            if isinstance(job, Batch):
                job.done, job.had_conflict = done, rng.random() < 0.05
            elif not done:
                retried.add(job.item)
            scheduler.finish(job) if done else scheduler.postpone(job, 0)
            scheduler.resume(0)
            unfinished = [number for number in unfinished if number not in numbers(job)[:done]]

        busy = [number for job in running for number in numbers(job)]
        free = [n for at, n in enumerate(unfinished) if not any(conflict(keys[n], keys[m]) for m in unfinished[:at])]
        assert sorted(job.item for _, job in scheduler.ready) == [number for number in free if number not in busy]
        assert (len(busy), scheduler.running) == (len({*busy}), len(running))
        collected += scheduler.collect()
        assert collected == list(range(min(unfinished, default=added)))


@pytest.mark.parametrize("keys", [["hot"], None])
def test_events_that_must_follow_each_other_share_a_batch(keys):
    assert numbers(scheduler_of([keys] * 9, size=6).take()) == [0, 1, 2, 3, 4, 5]


def test_an_event_that_needs_the_keys_of_two_batches_joins_neither():
    scheduler = scheduler_of(["a", "b", "a", "b", "ab", "ba"], workers=2)
    one, other = scheduler.take(), scheduler.take()
    assert (numbers(one), numbers(other), scheduler.ready) == ([0, 2], [1, 3], [])
    for batch in (one, other):
        batch.done = 2
        scheduler.finish(batch)
    assert numbers(scheduler.take()) == [4, 5]


def test_independent_events_are_divided_among_the_workers():
    scheduler = scheduler_of([[number] for number in range(20)])
    assert [len(numbers(scheduler.take())) for _ in range(4)] == [5] * 4


def test_a_batch_that_fills_a_gap_opens_no_new_one():
    assert numbers(scheduler_of([["hot"]] * 9).take(before=4)) == [0, 1, 2]  # the indexes start at 1


@pytest.mark.parametrize(("done", "had_conflict", "after"), [(3, False, 6), (40, True, 10), (40, False, 40)])
def test_batches_shrink_after_one_has_ended_early_or_conflicted(done, had_conflict, after):
    scheduler = scheduler_of([["hot"]] * 100, size=40)
    batch = scheduler.take()
    batch.done, batch.had_conflict = done, had_conflict
    scheduler.finish(batch)
    assert len(numbers(scheduler.take())) == after


@pytest.mark.parametrize(
    ("statement", "effect"),
    [
        ("UPDATE accounts SET balance = 1", Effect.NONE),
        ("/* set */ -- commit\n (SELECT CASE WHEN a THEN 1 END);", Effect.NONE),
        ("INSERT INTO notes VALUES ('a; commit; b', 'it''s; end')", Effect.NONE),
        ("RELEASE SAVEPOINT sa_savepoint_1", Effect.NONE),
        ("ROLLBACK TO SAVEPOINT sa_savepoint_1", Effect.NONE),
        ("SAVEPOINT sa_savepoint_1", Effect.SUBTRANSACTION),
        ("SAVEPOINT mine", Effect.STATE),
        ("  set local role clerk", Effect.STATE),
        ("SELECT 1; SET CONSTRAINTS ALL DEFERRED", Effect.STATE),
        ("SELECT pg_catalog.set_config('a.b', 'c', true)", Effect.STATE),
        ("SELECT * INTO TEMP copy FROM accounts", Effect.STATE),
        ('DELETE FROM "Scratch"', Effect.STATE),
        ("CALL anything()", Effect.STATE),
        ("DO $$ BEGIN PERFORM 1; END $$", Effect.STATE),
        ("UPDATE accounts SET balance = 1; COMMIT", Effect.COMMIT),
        ("end", Effect.COMMIT),
    ],
)
def test_a_statement_is_classified_by_what_it_leaves(statement, effect):
    assert effect_of(statement, frozenset({"scratch"})) is effect
