"""The scheduler, in seeded simulations that an independent checker compares with sequential execution."""

import random

import pytest

from totalorder.subscriber.handlers.scheduler import Scheduler

EVENTS = 50


def conflict(one, other):
    return one is None or other is None or bool(one & other)


def effect(number, keys, state):
    """Return new values that depend on everything that the event reads. An event without keys touches all."""
    read = {key: value for key, value in state.items() if keys is None or key in keys}
    return dict.fromkeys(read, hash((number, *read.values())))


@pytest.mark.parametrize("first_seed", [0, 100])
def test_any_execution_equals_the_sequential_one_and_nothing_waits_without_cause(first_seed):
    for seed in range(first_seed, first_seed + 20):
        simulate(random.Random(seed))


def simulate(rng):
    accounts, workers, alone = rng.choice([3, 10, 100]), rng.choice([1, 4, 64]), rng.choice([0, 0.05, 0.5])
    events = [
        None if rng.random() < alone else {*rng.sample(range(accounts), rng.randint(0, 3))} for _ in range(EVENTS)
    ]
    state, expected = dict.fromkeys(range(accounts), 0), dict.fromkeys(range(accounts), 0)
    for number, keys in enumerate(events):
        expected |= effect(number, keys, expected)
    scheduler, running, postponed, unfinished, collected = Scheduler(), {}, {}, [], []
    added = now = 0
    while len(collected) < EVENTS:
        now += 1
        step = rng.choice(["add", "add", "take", "take", "finish", "fail", "resume"])
        if step == "add" and added < EVENTS:
            scheduler.add(added, events[added] and [*events[added]] * rng.randint(1, 2), added)
            unfinished.append(added)
            added += 1
        elif step == "take" and scheduler.ready and len(running) < workers:
            oldest, job = min(job.item for _, job in scheduler.ready), scheduler.take()
            assert job.item == oldest
            running[job.item] = job, effect(job.item, events[job.item], state)  # reads now, and writes at its end
        elif step == "finish" and running:
            job, written = running.pop(rng.choice(list(running)))
            state |= written
            was_first = unfinished[0] == job.item
            unfinished.remove(job.item)
            assert scheduler.finish(job) == (min(unfinished, default=added) - 1 if was_first else None)
        elif step == "fail" and running:
            job, _ = running.pop(rng.choice(list(running)))
            postponed[job.item] = now + rng.randint(0, 30)
            scheduler.postpone(job, postponed[job.item])
        elif step == "resume":
            postponed = {number: until for number, until in postponed.items() if until > now}
            assert scheduler.resume(now) == min(postponed.values(), default=float("inf"))
        free = {
            n for at, n in enumerate(unfinished) if not any(conflict(events[n], events[m]) for m in unfinished[:at])
        }
        assert sorted([*(job.item for _, job in scheduler.ready), *running, *postponed]) == sorted(free)
        collected += scheduler.collect()
        assert collected == list(range(min(unfinished, default=added)))
        assert (scheduler.bytes, scheduler.running) == (sum(range(len(collected), added)), len(running))
    assert state == expected
    assert not scheduler._latest, "finished events keep no keys"
