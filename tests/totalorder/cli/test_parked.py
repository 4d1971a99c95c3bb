"""`totalorder parked` on an in-memory Kafka."""

import json
import random
import weakref
from collections.abc import Callable, Iterator

import pytest
from ordered_topics.simulated import copy_headers

from totalorder.cli.app import main
from totalorder.errors import BrokerUnavailable
from totalorder.kafka.transport import Partition
from totalorder.sequencer.wire.names import log_digest
from totalorder.sites.core.position import Cursor, FederationPosition
from totalorder.subscriber import Subscriber
from totalorder.subscriber.api.dead_letter import DeadLetterHeader, DeadLetterWriter, Headers, ParkedEvent
from totalorder.subscriber.api.ordered_records import OFFSET, POSITION
from totalorder.testing import MemoryDomain, make_event
from totalorder.testing.kafka import SimKafka, SimTransport

Run = Callable[..., tuple[int, str, str]]
PARKING = "billing.parked"
EVERYONE = "--to-all-readers"


@pytest.fixture
def kafka() -> SimKafka:
    kafka = SimKafka()
    kafka.create(PARKING, 2)
    kafka.policies[PARKING] = "compact"
    kafka.create("orders", 2)
    kafka.create("retry", 1)
    return kafka


@pytest.fixture
def run(kafka: SimKafka, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> Run:
    """Runs `totalorder parked` and returns its exit code, stdout and stderr."""

    def call(*words: str) -> tuple[int, str, str]:
        made: list[SimTransport] = []

        def connect(*_: object) -> SimTransport:
            made.append(SimTransport(kafka, random.Random(7), lambda _: None, most=2))
            return made[0]

        monkeypatch.setattr("totalorder.kafka.factory.transport_of", lambda _: connect)
        with pytest.raises(SystemExit) as done:
            main(["parked", *words])
        code = int(done.value.code or 0)
        assert [transport.closed for transport in made] == [True] * (code != 2), "wrong usage opens no connection"
        return code, *capsys.readouterr()

    return call


def park(
    kafka: SimKafka,
    offset: int,
    *,
    value: bytes | None = b"v",
    at: int = 0,
    headers: Headers = (),
    kafka_topic: str = "orders",
    topic: str | None = None,
    error: str = "ValueError: no",
    is_stamped: bool = True,
    subscriber: str = "billing",
) -> None:
    g, n = (offset + 2, offset + 1) if is_stamped else (0, 0)
    about = DeadLetterHeader(
        domain="d", id=subscriber, g=g, n=n, topic=topic or kafka_topic, kafka_topic=kafka_topic, topic_id="i",
        partition=1, offset=offset, timestamp_ms=5, attempts=3, error=error, parked_ms=1_700_000_000_000,
    )  # fmt: skip
    written, all_headers = ParkedEvent(about=about, key=b"k%d" % offset, value=value, headers=headers).written()
    kafka.append(Partition(PARKING, at), key=about.key, value=written, headers=all_headers)


def places(run: Run) -> list[str]:
    code, out, _ = run("list", PARKING, "--json")
    assert code == 0
    return [json.loads(line)["at"] for line in out.splitlines()]


def test_list_shows_each_parked_event_once(kafka: SimKafka, run: Run) -> None:
    park(kafka, 4)
    park(kafka, 7, at=1, value=None, headers=(("h", b"\xff"),))
    park(kafka, 4, error="ValueError: \x1b[31mstill\nno")  # Parked again after a crash, but listed once.
    code, out, err = run("list", PARKING)
    assert (code, err) == (0, "")
    by = "by billing 2023-11-14T22:13:20+00:00, attempt 3: ValueError: "
    first, second = out.splitlines()
    assert first == f"     0@1  orders#5 (orders[1]@4, g 6)  {by}" + r"\x1b[31mstill\nno"
    assert second == f"     1@0  orders#8 (orders[1]@7, g 9)  {by}no"
    code, out, err = run("list", PARKING, "--json")
    told = json.loads(out.splitlines()[1])
    assert told["headers"] == [{"name": "h", "value_base64": "/w=="}]
    assert (told["at"], told["value"], told["key"], told["offset"]) == ("1@0", None, "k7", 7)


def test_an_event_that_was_parked_before_its_stamp_is_named_by_its_record(kafka: SimKafka, run: Run) -> None:
    park(kafka, 4, is_stamped=False)
    assert run("list", PARKING)[1].startswith("     0@0  orders (orders[1]@4)  by billing")
    listed = json.loads(run("list", PARKING, "--json")[1])
    assert (listed["g"], listed["n"], listed["offset"]) == (0, 0, 4)
    assert run("replay", PARKING, "--all", EVERYONE)[1].startswith("0@0: orders (orders[1]@4) is published again")
    assert places(run) == []


def test_replay_publishes_a_new_event_and_takes_the_parked_one_back(kafka: SimKafka, run: Run) -> None:
    headers: Headers = (("h", b"1"), ("h", b""))
    for offset, value in enumerate((b"v", None, b"")):
        park(kafka, offset, value=value, headers=headers)
    code, out, _ = run("replay", PARKING, "0@1", "0@0", "0@1", EVERYONE)
    assert code == 0
    assert out.splitlines() == [
        "0@1: orders#2 (orders[1]@1, g 3) is published again, as a new event at orders[1]@0",
        "0@0: orders#1 (orders[1]@0, g 2) is published again, as a new event at orders[1]@1",
    ]
    published = [(record.key, record.value, record.headers) for record in kafka.ever(Partition("orders", 1))]
    assert published == [(b"k1", None, headers), (b"k0", b"v", headers)]
    assert places(run) == ["0@2"]
    assert run("replay", PARKING, "--all", "--to", "retry")[0] == 0
    for command in ("replay", "drop"):
        assert run(command, PARKING, "--all") == (0, "", f"nothing is parked on {PARKING}\n")
    assert [record.key for record in kafka.ever(Partition("retry", 0))] == [b"k2"]
    assert places(run) == []


def test_a_null_header_is_replayed(kafka: SimKafka, run: Run) -> None:
    headers: Headers = (("h", None),)
    park(kafka, 0, headers=headers)
    assert run("replay", PARKING, "--all", EVERYONE)[0] == 0
    assert [record.headers for record in kafka.ever(Partition("orders", 1))] == [headers]
    assert places(run) == []


def test_drop_removes_events_without_republishing_them(kafka: SimKafka, run: Run) -> None:
    for offset in range(3):
        park(kafka, offset)
    code, out, _ = run("drop", PARKING, "0@1")
    assert (code, out) == (0, "0@1: orders#2 (orders[1]@1, g 3) is dropped\n")
    assert places(run) == ["0@0", "0@2"]
    kafka.compact(Partition(PARKING, 0))
    assert places(run) == ["0@0", "0@2"]
    assert run("drop", PARKING, "--all")[0] == 0
    assert places(run) == []
    assert kafka.ever(Partition("orders", 1)) == []
    park(kafka, 1)
    assert len(places(run)) == 1


def test_foreign_records_are_reported_and_skipped(kafka: SimKafka, run: Run) -> None:
    at = Partition(PARKING, 0)
    park(kafka, 1)
    key = kafka.ever(at)[0].key
    kafka.append(at, key=key, value=b"other", headers=(("totalorder.parked", b"{}"),))
    kafka.append(at, key=None, value=b"\x1b[31m", headers=(("totalorder.key", None), ("totalorder.parked", b'"\x1b')))
    kafka.append(at, key=None, value=None)
    code, out, err = run("list", PARKING)
    assert code == 0
    assert out.startswith("     0@0  orders#2")
    assert len(out.splitlines()) == 1
    told = err.splitlines()
    assert [line.partition(",")[0] for line in told] == [f"skipped {PARKING}[0]@{offset}" for offset in (1, 2)]
    assert "\x1b" not in err
    assert run("drop", PARKING, "--all")[1].count("dropped") == 1


@pytest.mark.parametrize("policy", ["compact", "compact,delete", ""])
@pytest.mark.parametrize(("count", "told"), [(2_500, 10), (3, 3)])
def test_warnings_about_foreign_records_are_limited(
    kafka: SimKafka, run: Run, policy: str, count: int, told: int
) -> None:
    kafka.policies["orders"] = policy
    for number in range(count):
        kafka.append(Partition("orders", number % 2), key=b"k", value=b"an event")
    code, out, err = run("list", "orders")
    assert (code, out) == (0, "")
    *few, last, nothing = err.splitlines()
    assert len(few) == told
    assert all(line.startswith("skipped orders[") for line in few)
    assert last == (
        f"orders has {count:,} records that are not parked events, all skipped. Is it the topic that was passed "
        "to run() as `park`?"
    )
    assert nothing == "nothing is parked on orders"


@pytest.mark.parametrize("words", [("list", "orders"), ("replay", "orders", "--all"), ("drop", "orders", "0@0")])
def test_a_topic_of_events_is_known_without_reading_it(kafka: SimKafka, run: Run, words: tuple[str, ...]) -> None:
    for number in range(2_500):
        kafka.append(Partition("orders", number % 2), key=b"k", value=b"an event")
    code, out, err = run(*words)
    assert (code, out) == (1, "")
    assert err == (
        "totalorder: orders has no parked events: it is not compacted (cleanup.policy=delete), and run() parks only "
        "on compacted topics. Give the topic that was passed to run() as `park`\n"
    )


@pytest.mark.parametrize(
    ("words", "code", "said"),
    [
        (("replay", PARKING), 2, "Give either PARTITION@OFFSET, as shown by `list`, or --all"),
        (("drop", PARKING, "0@0", "--all"), 2, "Give either PARTITION@OFFSET, as shown by `list`, or --all"),
        (("replay", PARKING, "0@0", "0@9", "nonsense"), 1, "nothing is parked at 0@9, nonsense of billing.parked"),
    ],
)
def test_invalid_arguments_are_reported_and_change_nothing(
    kafka: SimKafka, run: Run, words: tuple[str, ...], code: int, said: str
) -> None:
    park(kafka, 0)
    found, out, err = run(*words)
    assert (found, out) == (code, "")
    assert said in err
    assert places(run) == ["0@0"]
    assert kafka.ever(Partition("orders", 1)) == []


@pytest.mark.parametrize(
    ("topic", "said"), [("shop.control", "is an internal topic of a domain"), ("gone", "there is no topic gone")]
)
def test_an_event_that_cannot_be_replayed_stays_parked(kafka: SimKafka, run: Run, topic: str, said: str) -> None:
    """A writer to the dead-letter topic must not be able to make the operator write to an internal topic."""
    kafka.create("shop.control", 1)
    park(kafka, 0, kafka_topic=topic)
    code, out, err = run("replay", PARKING, "--all", EVERYONE)
    assert (code, out) == (1, "")
    assert said in err
    assert kafka.ever(Partition("shop.control", 0)) == []
    assert places(run) == ["0@0"]


def test_a_topic_that_only_has_an_internal_name_is_published_to(kafka: SimKafka, run: Run) -> None:
    kafka.create("db.public.positions", 1)
    park(kafka, 0, kafka_topic="db.public.positions")
    assert run("replay", PARKING, "--all", EVERYONE)[0] == 0
    assert len(kafka.ever(Partition("db.public.positions", 0))) == 1


@pytest.mark.parametrize(
    "words", [("list", PARKING), ("replay", PARKING, "--all", EVERYONE), ("drop", PARKING, "--all")]
)
def test_large_parked_events_are_not_all_in_memory_at_once(kafka, run, monkeypatch, words):
    alive, most, read = weakref.WeakSet(), [], ParkedEvent.read

    def counted(record):
        alive.add(parked := read(record))
        most.append(len(alive))
        return parked

    for offset in range(30):
        park(kafka, offset)
    monkeypatch.setattr(ParkedEvent, "read", counted)
    code, out, _ = run(*words)
    assert (code, len(out.splitlines())) == (0, 30)
    assert max(most) <= 3


def test_replay_stops_at_an_event_that_was_dropped_meanwhile(kafka, run, monkeypatch):
    at, send = Partition(PARKING, 1), SimTransport.send

    def drop_the_second(transport, *arguments, **more):
        kafka.append(at, key=kafka.ever(at)[0].key, value=None)
        kafka.compact(at)
        return send(transport, *arguments, **more)

    park(kafka, 0)
    park(kafka, 1, at=1)
    monkeypatch.setattr(SimTransport, "send", drop_the_second)
    code, _, err = run("replay", PARKING, "--all", EVERYONE)
    assert (code, "nothing is parked at 1@0" in err) == (1, True)
    assert [record.key for record in kafka.ever(Partition("orders", 1))] == [b"k0"]


def make_ordered(kafka: SimKafka, state: bytes = b'{"v":1,"export":{}}') -> None:
    """Create the topic `ordered`, with this state in its position topic."""
    kafka.create("ordered", 1)
    kafka.create("ordered.position", 1)
    kafka.append(Partition("ordered.position", 0), key=b"position", value=state)


@pytest.mark.parametrize("to", [(), ("--to", "orders")])
def test_an_exported_event_is_replayed_to_its_source_topic(kafka: SimKafka, run: Run, to: tuple[str, ...]) -> None:
    make_ordered(kafka)
    park(kafka, 4, kafka_topic="ordered", headers=copy_headers("orders", partition=2, own=[("h", b"1")]))
    assert run("replay", PARKING, "--all", *to, EVERYONE)[0] == 0
    assert [(each.key, each.headers) for each in kafka.logs[Partition("orders", 0)]] == [(b"k4", (("h", b"1"),))]
    assert not kafka.logs.get(Partition("ordered", 0))


@pytest.mark.parametrize(
    ("state", "source", "to", "reason"),
    [
        (b'{"export":{}}', "orders", ("--to", "ordered"), "ordered is an ordered topic"),
        (b'{"export":{}}', None, (), "ordered is an ordered topic"),
        (b'{"export":{},"cdc":{}}', "orders", (), "ordered is an ordered topic"),
        (b'{"export":{}}', "remote", (), "there is no topic remote"),
    ],
)
def test_nothing_is_replayed_to_an_ordered_topic(
    kafka: SimKafka, run: Run, state: bytes, source: str | None, to: tuple[str, ...], reason: str
) -> None:
    make_ordered(kafka, state)
    park(kafka, 4, kafka_topic="ordered", headers=copy_headers(source) if source else ())
    code, _, err = run("replay", PARKING, "--all", *to, EVERYONE)
    assert (code, places(run)) == (1, ["0@0"])
    assert f"stays parked: {reason}" in err
    assert run("replay", PARKING, "--all", "--to", "retry")[0] == 0
    assert kafka.logs[Partition("retry", 0)][0].headers == (copy_headers(source) if source else ())


def test_copied_headers_and_a_position_store_do_not_make_an_ordered_topic(kafka: SimKafka, run: Run) -> None:
    make_ordered(kafka, b'{"v":1,"id":"billing"}')
    park(kafka, 4, kafka_topic="ordered", headers=copy_headers("orders"))
    assert run("replay", PARKING, "--all", EVERYONE)[0] == 0
    assert kafka.logs[Partition("ordered", 0)][0].headers == copy_headers("orders")


# --- an event takes effect once ---------------------------------------------------------------------------------------


def replayed(kafka: SimKafka, topic: str = "orders") -> list[bytes | None]:
    return [record.key for number in range(kafka.topics[topic]) for record in kafka.ever(Partition(topic, number))]


def test_an_event_that_two_replicas_have_parked_is_replayed_once(kafka: SimKafka, run: Run) -> None:
    park(kafka, 4, subscriber="billing-a")
    park(kafka, 4, subscriber="billing-b", at=1)
    park(kafka, 5, subscriber="billing-b", at=1)

    code, out, err = run("replay", PARKING, "--all", EVERYONE)

    assert (code, err, replayed(kafka)) == (0, "", [b"k4", b"k5"])
    assert "1@0: orders#5 (orders[1]@4, g 6) was already replayed as orders[1]@0, and is removed" in out
    assert run("list", PARKING) == (0, "", f"nothing is parked on {PARKING}\n")


def test_a_replica_that_parks_after_the_replay_does_not_get_a_second_copy(kafka: SimKafka, run: Run) -> None:
    for subscriber in ("billing-a", "billing-b"):
        park(kafka, 4, subscriber=subscriber)
        assert run("replay", PARKING, "--all", EVERYONE)[0] == 0
        kafka.compact(Partition(PARKING, 0))
    assert (replayed(kafka), places(run)) == ([b"k4"], [])


def test_replicas_with_their_own_dead_letter_topics_get_one_copy(kafka: SimKafka, run: Run) -> None:
    kafka.create("d.positions", 2)
    for topic in ("a.parked", "b.parked", "deleted.parked"):
        kafka.create(topic, 1)
        kafka.policies[topic] = "compact"
        transport = SimTransport(kafka, random.Random(0), lambda _: None)
        writer = DeadLetterWriter(transport, domain="d", id=topic, wall_clock=lambda: 0)
        writer.open(topic, lambda _: False)
        writer.park(make_event("orders", "v", key="k"), ValueError(), 1)
    kafka.delete("deleted.parked")

    assert [run("replay", topic, "--all", EVERYONE)[0] for topic in ("a.parked", "b.parked")] == [0, 0]
    assert replayed(kafka) == [b"k"]


def test_each_target_topic_gets_its_own_copy(kafka: SimKafka, run: Run) -> None:
    park(kafka, 4, subscriber="billing")
    park(kafka, 4, subscriber="mailer")
    assert run("replay", PARKING, "0@0", "--to", "retry")[0] == run("replay", PARKING, "0@1", EVERYONE)[0] == 0
    assert replayed(kafka) == replayed(kafka, "retry") == [b"k4"]


@pytest.mark.parametrize("writes", range(1, 5))
def test_an_interrupted_replay_can_be_repeated(kafka, run, monkeypatch, writes):
    send, left = SimTransport.send, iter(range(writes - 1))

    def fail_after_the_write(transport, *arguments, **more):
        offset = send(transport, *arguments, **more)
        if next(left, None) is None:
            raise BrokerUnavailable("The response is lost")
        return offset

    park(kafka, 4)
    kafka.append(Partition("orders", 1), key=b"k4", value=b"v")  # an earlier event with the same content
    monkeypatch.setattr(SimTransport, "send", fail_after_the_write)
    run("replay", PARKING, "--all", EVERYONE)
    monkeypatch.setattr(SimTransport, "send", send)
    kafka.append(Partition("orders", 1), key=b"other", value=b"v")

    assert run("replay", PARKING, "--all", EVERYONE)[0] == 0
    assert (replayed(kafka).count(b"k4"), places(run)) == (2, [])


def test_of_two_simultaneous_replays_one_gives_way(kafka, run, monkeypatch):
    send = SimTransport.send

    def let_the_other_run_first(transport, *arguments, **more):
        monkeypatch.setattr(SimTransport, "send", send)
        assert run("replay", PARKING, "0@0", EVERYONE)[0] == 0
        return send(transport, *arguments, **more)

    park(kafka, 4, subscriber="billing-a")
    park(kafka, 4, subscriber="billing-b")
    monkeypatch.setattr(SimTransport, "send", let_the_other_run_first)
    code, _, err = run("replay", PARKING, "0@1", EVERYONE)
    assert (code, "another `parked replay`" in err) == (1, True)

    assert run("replay", PARKING, "--all", EVERYONE)[0] == 0
    assert (replayed(kafka), places(run)) == ([b"k4"], [])


def park_in_region(kafka: SimKafka, offset: int, site: str) -> None:
    """Park the copy of an event of a site. The domain `d` of this Kafka is the site `eu`."""
    kafka.create("d.stamps", 1)
    logs = {"eu": log_digest(kafka.ids["d.stamps"]), "us": log_digest("another cluster's")}
    position = FederationPosition("bank", 1, 0, 1, 0, tuple(Cursor(name, log, 1, 1) for name, log in logs.items()))
    headers = dict(copy_headers("orders", site=site)) | {POSITION: str(position).encode(), OFFSET: b"%d" % offset}
    park(kafka, offset, kafka_topic="ordered", headers=tuple(headers.items()))


def test_only_the_region_that_published_an_event_replays_it(kafka: SimKafka, run: Run) -> None:
    make_ordered(kafka)
    park_in_region(kafka, 4, "us")
    park_in_region(kafka, 5, "eu")

    code, _, err = run("replay", PARKING, "--all", EVERYONE)

    assert (code, replayed(kafka), places(run)) == (1, [b"k5"], ["0@0"])
    assert "stays parked: it was published at site us" in err
    assert "--to orders --to-all-readers" in err
    assert run("replay", PARKING, "0@0", "--to", "orders", EVERYONE)[0] == 0
    assert replayed(kafka) == [b"k5", b"k4"]


def test_an_event_and_its_exported_copy_are_replayed_once(kafka: SimKafka, run: Run) -> None:
    make_ordered(kafka)
    park(kafka, 7, subscriber="direct")
    park(kafka, 7, kafka_topic="ordered", headers=copy_headers("orders", partition=1))
    assert run("replay", PARKING, "--all", EVERYONE)[0] == 0
    assert replayed(kafka) == [b"k7"]


# --- only those who parked an event get it again ----------------------------------------------------------------------


class Shop:
    """A domain in which `mailer` has parked a payment, and `shop` has applied it."""

    def __init__(self, domain: MemoryDomain) -> None:
        self.domain = domain
        self.applied: list[str] = []
        domain.create_dead_letter_topic("mailer.parked")
        domain.publish("payments", "5")
        self.serve("mailer", ["payments"], fails=True)
        self.serve("shop", ["payments"])

    def serve(self, name: str, topics: list[str] | None = None, *, fails: bool = False, **more: object) -> None:
        def handle(_: object) -> None:
            if fails:
                raise ValueError("no mail server")
            self.applied.append(name)

        def main() -> None:
            where = {"domain": self.domain.domain, "bootstrap_servers": self.domain.bootstrap_servers}
            with Subscriber(topics, id=name, live=True, initial="earliest", **where, **more) as subscriber:
                subscriber.run(handle, park="mailer.parked")

        self.domain.run_until_idle(main)


@pytest.fixture
def shop(kafka: SimKafka) -> Iterator[Shop]:
    with MemoryDomain(["mailer.retry"]) as domain:
        kafka.__dict__ = domain._cluster.kafka.__dict__  # The commands use the domain's Kafka.
        yield Shop(domain)


@pytest.mark.parametrize("to", [(), ("--to", "payments")])
def test_a_replay_does_not_credit_the_shop_twice(shop: Shop, run: Run, to: tuple[str, ...]) -> None:
    code, _, err = run("replay", "mailer.parked", "--all", *to)
    assert (code, len(shop.domain.parked("mailer.parked")), len(shop.domain.records("payments"))) == (1, 1, 1)
    assert "every reader of payments would get it a second time" in err

    shop.serve("mailer", ["payments", "mailer.retry"])
    assert run("replay", "mailer.parked", "--all", "--to", "mailer.retry")[0] == 0
    shop.serve("mailer", ["payments", "mailer.retry"])
    shop.serve("shop", ["payments"])
    assert (shop.applied, run("list", "mailer.parked")[1]) == (["shop", "mailer"], "")


@pytest.mark.parametrize("choice", [{"topics": ["payments", "mailer.retry"]}, {"pattern": "payments|.*[.]retry"}])
def test_a_topic_is_refused_if_a_subscriber_that_has_not_parked_the_event_reads_it(shop, run, choice):
    shop.serve("mailer-b", **choice)
    shop.domain._create("late.retry")
    target = "mailer.retry" if "topics" in choice else "late.retry"

    code, _, err = run("replay", "mailer.parked", "--all", "--to", target)
    assert (code, shop.domain.records(target)) == (1, [])
    assert f"{target} is also read by mailer-b" in err
    assert run("replay", "mailer.parked", "--all", "--to", target, EVERYONE)[0] == 0


def test_replicas_that_have_all_parked_an_event_share_one_copy(shop: Shop, run: Run) -> None:
    shop.serve("mailer-b", ["payments", "mailer.retry"], fails=True)
    shop.serve("mailer", ["payments", "mailer.retry"])
    for place in ("0@0", "0@1"):
        assert run("replay", "mailer.parked", place, "--to", "mailer.retry")[0] == 0
    assert len(shop.domain.records("mailer.retry")) == 1


def test_another_kafka_topic_does_not_help_if_keys_name_the_topics(kafka: SimKafka, run: Run) -> None:
    kafka.create("shared", 1)
    park(kafka, 0, kafka_topic="shared", topic="orders")
    code, _, err = run("replay", PARKING, "--all", "--to", "retry")
    assert (code, replayed(kafka, "retry")) == (1, [])
    assert "every reader of orders" in err
