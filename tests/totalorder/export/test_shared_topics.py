"""A domain whose topics go by key or header must not read an ordered topic: each copy would be an event again."""

import re
from contextlib import closing

import pytest
from harness.thread_sequencer import ThreadSequencer
from ordered_topics.shop import BOUND_S, Running, values

import totalorder as to
from totalorder.export.limits import Unwritable
from totalorder.export.loop import Export
from totalorder.export.settings import ExportSettings
from totalorder.kafka.kafka_python import clients
from totalorder.kafka.producing.inspector import TopicInspector

pytestmark = pytest.mark.broker


@pytest.mark.slow
@pytest.mark.parametrize("topic_by", ["key", pytest.param("header:topic", marks=pytest.mark.long)])
def test_an_export_never_copies_its_own_records(broker, new_topic, unique_name, topic_by):
    servers, source, target = broker.bootstrap_servers, new_topic("in", partitions=1), new_topic("out", partitions=1)
    own = {"id": "export", "to": target, "domain": unique_name("keys"), "bootstrap_servers": servers, "topics": ["ann"]}

    def publish(value):
        with clients.producer(servers) as producer:
            producer.send(source, key=b"ann", value=value, headers=[("topic", b"ann")]).get(BOUND_S)

    def start(**given):
        running = Running(Export(ExportSettings(**own | given), "earliest"))
        stopping.append(running.export)
        return running

    def exported():
        return values(inspector.read(target, {0: inspector.settled_ranges(target, 1)[0]})[0])

    stopping = []
    with (
        ThreadSequencer(servers, own["domain"], [source], topic_by=topic_by) as job,
        closing(TopicInspector(servers, {})) as inspector,
    ):
        try:
            publish(b"once")
            (running := start()).wait_for(1)
            job.admit(target)  # as if the job's pattern matched it
            with pytest.raises(Unwritable) as caught:
                running.join()
            assert exported() == [b"once"]

            with pytest.raises(to.SettingsError, match=r"Export would read its own output.*second domain"):
                start().join()

            job.event_topics.remove(target)
            job.admit()
            publish(b"next")
            with to.Reader(["ann"], domain=own["domain"], bootstrap_servers=servers) as reader:
                assert values(reader.poll(BOUND_S) for _ in range(3)) == [b"once", b"once", b"next"]
            start(where=re.search("--where '(.+)'", caught.value.remedy)[1]).wait_for(1)
            assert exported() == [b"once", b"next"]
        finally:
            for export in stopping:
                export.stop()
