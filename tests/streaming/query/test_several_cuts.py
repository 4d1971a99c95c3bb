"""Any number of cuts in a trigger gives the order, clocks and grants of one task. This needs no Spark."""

import random
from collections import Counter
from dataclasses import replace
from types import SimpleNamespace

import pandas as pd
import pytest
from builders.chunks import chunk_of
from builders.engine_input import full_stamps
from hypothesis import given, settings, strategies as st

from totalorder.config import make_settings
from totalorder.jobs.reading.chunk import encode
from totalorder.jobs.spark.worker_errors import WorkerFailure
from totalorder.sequencer.batch import Row
from totalorder.sequencer.engine import EngineConfig
from totalorder.sequencer.wire import control
from totalorder.sequencer.wire.stamps_codec import decode_part
from totalorder.streaming.query.operators import GroupParts
from totalorder.streaming.query.processor import OperatorPlan, OperatorStep
from totalorder.streaming.query.stages import encode_jobs, read_cut, stamp_cut
from totalorder.streaming.source.batches import CHUNK, TIME_MS
from totalorder.streaming.source.settings import SourceSettings

KAFKA_TOPICS = ("e", "f", "g")
SLICES = 12


class Job:
    """The operator and its state. A chunk stands in for the plan that a task would read."""

    def __init__(self, config):
        given = make_settings(topics=KAFKA_TOPICS, checkpoint_dir="x", domain="d", topic_by=config.topic_by)
        self.source = SourceSettings.of(given, "folder")
        plan = OperatorPlan(config=config, starts={}, source=self.source, fail_unroutable=False, claim=-1)
        self._step, self.state = OperatorStep(plan), None

    def operate(self, rows, time_ms):
        parts = GroupParts(SimpleNamespace(getOption=self.state, update=lambda state: setattr(self, "state", state)))
        return self._step.run([pd.DataFrame({CHUNK: rows, TIME_MS: time_ms})], parts)

    def alone(self, cuts, time_ms):
        """Return the records of the cuts, each run as a trigger in the operator's task."""
        return [record for cut in cuts for record in self.operate([cut], time_ms).records]

    def together(self, cuts, time_ms, pick):
        """Return the records of the cuts, run as one trigger whose tasks finish in any order."""
        read = [read_cut(self.source, None, cut) for cut in enumerate(cuts)]
        jobs = encode_jobs(self.operate([cut.row for cut in pick.sample(read, len(read))], time_ms).jobs)
        order = pick.sample(range(len(cuts)), len(cuts))
        made = {number: list(stamp_cut(jobs, number, read[number].events)) for number in order}
        return [record for number in sorted(made) for record in made[number]]


class History:
    """Draws records. Offsets have the gaps that transactions and compaction leave, and timestamps are unordered."""

    def __init__(self, pick, names):
        self._pick, self._names = pick, names
        self._offsets, self._generations = Counter(), Counter()

    def rows(self):
        pick, share = self._pick, self._pick.choice([0, 0.05, 0.4])
        sizes = [pick.choice([0, 1, 2, 15]) for _ in range(SLICES - 1)]
        return [self._row(at, pick.random() < share) for at, size in enumerate([1, *sizes]) for _ in range(size)]

    def _row(self, slice_, is_request):
        pick = self._pick
        place = ("d.control", 0) if is_request else (pick.choice(KAFKA_TOPICS), pick.randrange(2))
        self._offsets[place] += pick.choice([1, 1, 1, 3])
        row = Row(*place, self._offsets[place], pick.randrange(5), slice=slice_, topic_id=place[0])
        if is_request:
            return row._replace(control=self._request())
        return row._replace(topic=pick.choice(["", *self._names[:1] * 3, *self._names]), crc=pick.getrandbits(32))

    def _request(self):
        pick, id_ = self._pick, f"s{self._pick.randrange(5)}"
        kind = pick.choices(["subscribe", "end", "renew", "retire", "skip", "claim", "junk"], [24, 4, 4, 1, 1, 2, 1])[0]
        self._generations[id_] += kind in ("subscribe", "end")
        who, job = {"id": id_, "generation": self._generations[id_] or 1, "nonce": "n"}, {"id": "job", "nonce": "n"}
        match kind:
            case "subscribe":
                topics = tuple(sorted(pick.sample(self._names, pick.randint(1, min(4, len(self._names))))))
                request = control.Subscribe(**who, topics=topics, lease_s=pick.choice([0, 0, 1]), stamps_ends={})
            case "end":
                request = control.Unsubscribe(**who)
            case "renew":
                request = control.Renew(**who)
            case "retire":
                request = control.Retire(**job, topic="f", topic_id="f", seen={})
            case "skip":
                request = control.Skip(**job, topic="h", topic_id="h", partition=0, begin=0, end=pick.randint(1, 9))
            case "claim":
                return control.encode_claim(control.Claim(incarnation=1, owner="another"))
            case _:
                return b"not a request"
        return control.encode_request(request)


def cuts_of(rows, ends):
    """Return the chunks of the cuts that end before these slices."""
    bounds = zip([0, *ends], [*ends, SLICES], strict=True)
    parts = [[row._replace(slice=row.slice - a) for row in rows if a <= row.slice < b] for a, b in bounds]
    return [encode(chunk_of(part, cut=cut, by_slice=True)) for cut, part in enumerate(filter(None, parts), 1)]


def meaning(records):
    """Return the stamps and responses without what names a batch or a topic's id, or is only a lower bound."""
    stamps = [decode_part(record.value) for record in records if record.topic == "d.stamps"]
    events = {
        g: (one.sources[source], offset, crc, keyframe)
        for one in stamps
        for g, source, offset, crc, keyframe in zip(
            one.rows.g, one.rows.source, one.rows.offset, one.rows.crc, one.rows.keyframe, strict=True
        )
    }
    answers = [control.decode_answer(record.value) for record in records if record.topic == "d.grants"]
    answers = [replace(one, ids={}, next_offsets={}) if isinstance(one, control.Grant) else one for one in answers]
    return events, full_stamps(stamps, undelta=False), [replace(one, batch=1) for one in answers]


@settings(max_examples=40, deadline=None)
@given(seed=st.integers(0, 2**32))
def test_any_number_of_cuts_gives_the_order_clocks_and_grants_of_one_task(seed):
    pick = random.Random(seed)
    config = EngineConfig(
        domain="d",
        identity="i",
        topic_by=pick.choice(["key", "key", "topic"]),
        min_subscriptions=pick.choice([1, 2]),
        keyframe_every=pick.choice([3, 1024]),
        stamps_partitions=pick.choice([1, 3]),
    )
    names = [f"k{at}" for at in range(pick.choice([1, 5, 40]))] if config.topic_by == "key" else list(KAFKA_TOPICS)
    history, one_cut, one_by_one, parallel = History(pick, names), Job(config), Job(config), Job(config)
    for time_ms in (600, 1_200, 1_800):
        rows = history.rows()
        cuts = cuts_of(rows, sorted(pick.sample(range(1, SLICES), pick.randrange(SLICES))))
        records = parallel.together(cuts, time_ms, pick)
        assert records == one_by_one.alone(cuts, time_ms)
        assert parallel.state == one_by_one.state
        assert meaning(records) == meaning(one_cut.alone(cuts_of(rows, []), time_ms))


def plain_cuts(*counts):
    """Return cuts with these numbers of events, all in one partition."""
    rows = [
        Row("e", 0, 10_000 * cut + at, topic="k", slice=cut) for cut, size in enumerate(counts) for at in range(size)
    ]
    return Job(EngineConfig(domain="d", identity="i", topic_by="key")), cuts_of(rows, range(1, len(counts)))


def test_the_operator_receives_counts_whatever_the_number_of_events():
    job, cuts = plain_cuts(300, 9_000)
    few, many = (len(read_cut(job.source, None, cut).row) - len(cut[1]) for cut in enumerate(cuts))
    assert few == many


def test_a_task_that_reads_its_cut_again_stamps_only_the_events_that_were_counted():
    job, cuts = plain_cuts(3, 3)
    jobs = encode_jobs(job.operate([read_cut(job.source, None, cut).row for cut in enumerate(cuts)], 0).jobs)
    assert list(stamp_cut(jobs, 1, read_cut(job.source, None, (1, cuts[1])).events))
    _, compacted = plain_cuts(3, 2)
    with pytest.raises(WorkerFailure, match=r"cut 2 was read twice.*min\.compaction\.lag\.ms"):
        list(stamp_cut(jobs, 1, read_cut(job.source, None, (1, compacted[1])).events))


def test_a_snapshot_has_the_state_after_the_whole_trigger():
    job, cuts = plain_cuts(3, 3)
    claim = Row("d.control", 0, 0, control=control.encode_claim(control.Claim(incarnation=1, owner="i")))
    asking = encode(chunk_of([claim], by_slice=True))
    records = job.together([asking, *cuts], 0, random.Random(1))
    assert [record for record in records if record[0] == "d.state"] == job.alone([asking], 0) != []
