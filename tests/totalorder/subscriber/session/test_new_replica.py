"""A new replica starts with the whole history or from another replica's dump. Otherwise it refuses or warns."""

import pytest
from live_delivery.domain import drain, values
from ordered_topics.simulated import ORDERED, RegionSimulation, copy_headers

import totalorder as to
from totalorder.kafka.transport import Partition
from totalorder.subscriber.api.ordered_records import SEQUENCE


class Domain(RegionSimulation):
    is_live = False

    def publish(self, *texts, topic="a"):
        for text in texts:
            self.write(topic, text)
            self.tick(1)

    def start(self, topics="a", id="s", **settings):  # noqa: A002
        return self.subscriber(topics, id, live=self.is_live, live_transport=self.transport(), **settings)

    def expire_stamps(self):
        for number in range(self.kafka.topics["d.stamps"]):
            at = Partition("d.stamps", number)
            self.kafka.trim(at, self.kafka.end(at))

    def delete_events(self):
        self.kafka.trim(ORDERED, self.kafka.end(ORDERED))

    def recreate_topic(self):
        self.sequencer.retire()  # it learns the topic's id
        self.kafka.delete("a")
        self.kafka.create("a", 1)
        self.sequencer.retire()
        self.tick(1)


@pytest.fixture(params=["stamped", "live"])
def sim(request):
    sim = Domain()
    sim.is_live = request.param == "live"
    return sim


RETENTIONS = pytest.mark.parametrize("retention", [Domain.expire_stamps, Domain.delete_events, Domain.recreate_topic])


@pytest.mark.parametrize("earlier", ["", "12"])
def test_a_complete_start_gets_every_event(sim, earlier):
    sim.publish(*earlier)
    with sim.start("ab", initial="complete") as subscriber:
        sim.publish("3")
        assert values(drain(subscriber)) == [*earlier, "3"]


@RETENTIONS
@pytest.mark.parametrize("later", ["", "3"])
def test_a_complete_start_is_refused_after_retention_until_the_remedy_is_applied(sim, tmp_path, retention, later):
    sim.publish("1", "2")
    retention(sim)
    sim.publish(*later)
    store = to.SqlitePositions(tmp_path / "db")
    for _ in range(2):
        with pytest.raises(to.EventsLost, match=r"History is incomplete.*\(2 of 'a'\)"):
            sim.start(initial="complete", positions=store)
    with sim.start(initial="earliest", positions=store) as subscriber:
        assert values(drain(subscriber)) == [*later]


@RETENTIONS
def test_the_retention_of_other_topics_does_not_matter(sim, retention):
    sim.publish("1")
    retention(sim)
    sim.publish("2", topic="b")
    with sim.start("b", initial="complete") as subscriber:
        assert values(drain(subscriber)) == ["2"]


@RETENTIONS
def test_an_id_that_has_started_resumes_after_retention(sim, retention):
    sim.publish("1")
    with sim.start(initial="complete") as subscriber:
        drain(subscriber, ack=True)
        sim.tick(1)
        retention(sim)
        sim.publish("2")
        assert values(drain(subscriber, ack=True)) == ["2"]
    sim.publish("3")
    with sim.start(initial="complete") as subscriber:
        assert values(drain(subscriber)) == ["3"]


def test_records_that_were_deleted_before_their_stamps_make_a_history_incomplete(sim):
    sim.tick(1)
    sim.running = False
    sim.publish("1")
    sim.delete_events()
    sim.running = True
    sim.publish("2", "3")
    with pytest.raises(to.EventsLost, match="deleted before they were stamped"):
        sim.start(initial="complete")


def test_a_deleted_topic_makes_the_history_of_a_pattern_incomplete(sim):
    sim.publish("1")
    sim.sequencer.retire()
    sim.kafka.delete("a")
    sim.sequencer.retire()
    sim.publish("2", topic="b")
    with pytest.raises(to.EventsLost, match="the deleted topic 'a'"):
        to.Subscriber(pattern="a|b", initial="complete", **sim.settings("s", None))


@RETENTIONS
@pytest.mark.parametrize("name", ["initial", "start"])
def test_earliest_warns_when_an_empty_store_gets_a_shortened_history(sim, tmp_path, caplog, retention, name):
    sim.publish("1", "2")
    sim.start(id="old", positions=to.SqlitePositions(tmp_path / "old"), **{name: "earliest"}).close()
    retention(sim)
    sim.publish("3")
    sim.start(id="storeless", **{name: "earliest"}).close()
    assert "may differ" not in caplog.text

    for _ in range(2):
        sim.start(positions=to.SqlitePositions(tmp_path / "new"), **{name: "earliest"}).close()
    assert caplog.text.count("without the first events (2 of 'a')") == 1


# --- an ordered topic -------------------------------------------------------------------------------------------------


def export(sim, *numbers):
    for number in numbers:
        headers = (*copy_headers("deposits")[:-1], (SEQUENCE, b"%d" % number))
        sim.kafka.append(ORDERED, value=b"%d" % number, headers=headers)
    sim.tick(1)


@pytest.mark.parametrize("aborted", [0, 40])
def test_an_ordered_topic_must_start_with_the_first_record_of_its_export(sim, aborted):
    sim.recreate_topic()  # with one partition
    sim.kafka.skip(ORDERED, aborted)
    export(sim, 7, 8)
    with pytest.raises(to.EventsLost, match="'a' starts at number 7"):
        sim.start(export="bank-eu", initial="complete")


@pytest.mark.parametrize("earlier", [(), (1, 2)])
def test_a_whole_ordered_topic_is_complete(sim, earlier):
    sim.recreate_topic()
    export(sim, *earlier)
    with sim.start(export="bank-eu", initial="complete") as subscriber:
        export(sim, len(earlier) + 1)
        assert values(drain(subscriber)) == list("123"[: len(earlier) + 1])
