"""An edge event reaches a subscriber through another member's gateway, a real broker and a sequencer."""

import asyncio

import pytest
from harness.thread_sequencer import ThreadSequencer

from totalorder import Subscriber
from totalorder.edge import EdgeGroup, Place, Uplink, generate_key

BOUND_S = 120


@pytest.mark.broker
@pytest.mark.slow
def test_edge_events_reach_a_subscriber_in_the_groups_order(broker, unique_name, tmp_path):
    servers, topic, domain, key = (
        broker.bootstrap_servers,
        unique_name("edge.hall"),
        unique_name("plant"),
        generate_key(),
    )

    def member(name, **settings):
        return EdgeGroup("hall", key=key, dir=tmp_path / name, listen="127.0.0.1:0", deliver=False, **settings)

    def subscribe():
        return Subscriber(["press", "saw"], id="office", domain=domain, bootstrap_servers=servers)

    async def publish():
        async with (
            member("gateway", uplink=Uplink(topic, bootstrap_servers=servers), start="earliest") as gateway,
            member("machine", join=gateway.address) as machine,
        ):
            while (await gateway.status())["uplink"].get("state") != "active":  # It creates the topic.
                await asyncio.sleep(0.05)
            with (
                ThreadSequencer(servers, domain, [topic], topic_by="header:totalorder.edge.topic"),
                subscribe() as office,
            ):
                sent = [("press", b"1"), ("lathe", b"2"), ("saw", b"3"), ("press", b"4")]
                places = [await machine.publish(*event) for event in sent]
                await machine.uplinked(places[-1])
                return places, [office.poll(BOUND_S) for _ in range(3)]

    places, events = asyncio.run(asyncio.wait_for(publish(), 2 * BOUND_S))
    assert [(event.topic, event.value) for event in events] == [("press", b"1"), ("saw", b"3"), ("press", b"4")]
    found = [Place.parse(dict(event.headers)["totalorder.edge.place"].decode()) for event in events]
    assert found == [places[0], *places[2:]]
