"""Every batch class behaves like an EventBatch."""

import pickle
from operator import attrgetter

import numpy as np
import pytest

from totalorder import Error, Event, EventBatch, FederationPosition, LiveEvent, Lost, Position, TypedEvent
from totalorder.kafka.block import RecordBlock
from totalorder.kafka.transport import Record
from totalorder.relay.client.inbox import RelayBatch
from totalorder.sequencer.wire.stamps import Source
from totalorder.sites.core.items import Item
from totalorder.sites.core.merge import Delivery
from totalorder.sites.events import SiteBatch, SitePart
from totalorder.subscriber.delivery.effects import Deliveries
from totalorder.subscriber.delivery.rows import Rows
from totalorder.subscriber.live.events import LiveBatch

ORIGIN = Position("shop", "log", 0)
RECORDS = [Record("a", 0, 10 + i, b"k%d" % i, b"v%d" % i, (("h", b"%d" % i),), 100 + i, "id") for i in range(5)]
LOST = Lost("a", "a", "id", 0, 9, 9, 1, 1, None, 1, ORIGIN)
EVENTS = [Event("a", "a", "id", *at[1:7], 2 + i, 2 + i, {}, None, 2 + i, ORIGIN) for i, at in enumerate(RECORDS)]
LIVE_EVENTS = [LiveEvent.without_stamp(event, event.sequence) for event in EVENTS]
COLUMNS = ("topic", "partition", "offset", "key", "value", "headers", "timestamp_ms")


def stamped_batch():
    table = np.array([[0, event.n, event.g, 0, event.offset, 0, 0] for event in EVENTS]).T
    rows = Rows(table, np.zeros(len(EVENTS) + 1, np.int64), np.zeros((2, 0), np.int64))
    sources = [Source("a", "id", 0)]
    block = Deliveries(
        rows=rows, records=RecordBlock.of(RECORDS), first=2, sources=sources, names={0: "a"}, delivered_through=0
    )
    return EventBatch((LOST,), [block.part(0, 2), block.part(2, 5)], ORIGIN)


def site_batch(events):
    def at_site(item):
        g = item.g if isinstance(item, Lost) or item.is_stamped else None
        delivery = Delivery("eu", Item(7, g, "a", item), 7, False, FederationPosition("world", 7, 0, 0, 0, ()))
        return SitePart(delivery, [delivery.item], item.sequence, False, "shop", "").made(0)

    return SiteBatch([at_site(item) for item in (LOST, *events)])


STAMPED = {
    "stamped": stamped_batch,
    "relay": lambda: RelayBatch([LOST, *EVENTS], ORIGIN),
    "federation": lambda: site_batch(EVENTS),
}
LIVE = {"live": lambda: LiveBatch((LOST,), LIVE_EVENTS, ORIGIN), "live federation": lambda: site_batch(LIVE_EVENTS)}


@pytest.fixture(params=[*STAMPED, *LIVE])
def batch(request):
    """One loss with delivery number 1, then five events."""
    return (STAMPED | LIVE)[request.param]()


def numbers(batch):
    """Return the delivery numbers of the items, after checking that the columns agree with them."""
    items = list(batch)
    events = items[len(batch.lost) :]
    assert items[: len(batch.lost)] == list(batch.lost)
    assert (len(batch), bool(batch)) == (len(events), bool(items))
    assert batch.sequence == (items[-1].sequence if items else 0)
    for name in COLUMNS:
        assert list(getattr(batch, name)) == [getattr(event, name) for event in events], name
    return [item.sequence for item in items]


def test_losses_come_first_and_columns_cover_the_events(batch):
    assert isinstance(batch, EventBatch)
    assert numbers(batch) == [1, 2, 3, 4, 5, 6]
    assert batch.value == [record.value for record in RECORDS]
    assert batch.offset.dtype == batch.partition.dtype == batch.timestamp_ms.dtype == np.int64
    assert repr(batch) == f"{type(batch).__name__}(events=5, lost=1, sequence=6)"


@pytest.mark.parametrize(
    ("mask", "kept"), [([True] * 5, [2, 3, 4, 5, 6]), ([False] * 5, []), (np.array([0, 1, 1, 0, 1]) == 1, [3, 4, 6])]
)
def test_select_keeps_the_losses_and_the_marked_events(batch, mask, kept):
    selected = batch.select(mask)
    assert numbers(selected) == [1, *kept]
    assert type(selected) is type(batch)


@pytest.mark.parametrize("most", range(8))
def test_split_counts_losses_and_drops_nothing(batch, most):
    head, tail = batch.split(most)
    assert (numbers(head), numbers(tail)) == (numbers(batch)[:most], numbers(batch)[most:])
    assert type(head) is type(tail) is type(batch)


def test_a_deserializer_survives_every_operation(batch):
    typed = batch.with_deserializer(attrgetter("key"))
    derived = [*typed.select([True] * 5), *typed.split(3)[1], *typed[1:], typed[0]]
    events = [item for item in derived if not isinstance(item, Lost)]
    assert [event.payload for event in events] == [event.key for event in events]
    assert all(isinstance(event, TypedEvent) and isinstance(event, type(batch[0])) for event in events)
    with pytest.raises((AttributeError, Error)):
        _ = batch[0].payload


def test_an_index_counts_events_like_the_columns(batch):
    events = list(batch)[1:]
    assert [batch[at] for at in range(-5, 5)] == events * 2
    assert batch[np.int64(3)].value == batch.value[3]
    for at in (5, -6):
        with pytest.raises(IndexError, match="5 events"):
            batch[at]
    with pytest.raises(TypeError):
        batch["value"]


@pytest.mark.parametrize("at", [0, 1, 3, 5, 9, -2])
def test_adjacent_slices_hold_each_item_once(batch, at):
    assert numbers(batch[:at]) + numbers(batch[at:]) == numbers(batch)
    assert batch[at:].value == batch.value[at:]


def test_a_slice_keeps_the_delivery_order(batch):
    assert numbers(batch[::2]) == [1, 2, 4, 6]
    with pytest.raises(Error, match="delivery order"):
        batch[::-1]


def test_a_batch_can_be_pickled(batch):
    copy = pickle.loads(pickle.dumps(batch))
    assert (type(copy), numbers(copy)) == (type(batch), numbers(batch))


def test_an_empty_batch_has_no_position(batch):
    with pytest.raises(Error, match="no position"):
        _ = batch.split(0)[0].position


@pytest.mark.parametrize("kind", STAMPED)
def test_stamped_events_have_numbers_and_a_position(kind):
    batch = STAMPED[kind]()
    assert batch.g.tolist() == batch.n.tolist() == batch.to_arrow()["g"].to_pylist() == [2, 3, 4, 5, 6]
    assert batch.position == list(batch)[-1].position
    assert batch.split(1)[0].position == batch.lost[0].position


@pytest.mark.parametrize("kind", LIVE)
def test_live_events_have_no_numbers(kind):
    batch = LIVE[kind]()
    for name in ("g", "n"):
        with pytest.raises(Error, match=f"has no {name}"):
            getattr(batch, name)
        assert name not in batch.to_arrow().column_names


def test_kafka_topics_and_arrow_headers_are_those_of_the_events(batch):
    events = list(batch)[len(batch.lost) :]
    assert batch.kafka_topic == [event.kafka_topic for event in events]
    expected = [[{"key": name, "value": value} for name, value in event.headers] for event in events]
    assert batch.to_arrow(headers=True)["headers"].to_pylist() == expected


def test_the_arrow_table_has_the_columns(batch):
    table = batch.to_arrow()
    for name in ("topic", "partition", "offset", "key", "value", *(["site"] if isinstance(batch, SiteBatch) else [])):
        assert table[name].to_pylist() == list(getattr(batch, name))
