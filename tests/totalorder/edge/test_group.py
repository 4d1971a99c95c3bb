"""EdgeGroup over real UDP on loopback, with bad input too."""

import asyncio
import contextlib
import functools
import shutil
import socket
import sqlite3
import time

import pytest
from harness.small_disk import Full, NotMounted, small_disk
from waiting import async_wait_until

from totalorder import errors
from totalorder.edge import EdgeGroup, Faults, Missed, Place, generate_key, node
from totalorder.edge.directory import read_status
from totalorder.monitoring import nodes

KEY = generate_key()


def in_loop(test):
    @functools.wraps(test)
    def run(**fixtures):
        asyncio.run(asyncio.wait_for(test(**fixtures), 120))

    return run


@pytest.fixture(autouse=True)
def short_rounds(monkeypatch):
    """All timeouts are counted in rounds, so this makes them five times shorter."""
    monkeypatch.setattr(node, "ROUND_S", 0.004)


@pytest.fixture
def member(tmp_path):
    def make(name, *peers, **settings):
        defaults = {"key": KEY, "dir": tmp_path / name, "listen": "127.0.0.1:0", "member": name}
        return EdgeGroup("hall", **{**defaults, "join": [peer.address for peer in peers], **settings})

    return make


async def take(group, count, *, ack=True):
    items = [await anext(group) for _ in range(count)]
    if ack:
        await group.ack(items[-1])
    return items


async def status_until(group, condition):
    while not condition(status := await group.status()):
        await asyncio.sleep(0.01)
    return status


def values(events):
    return [event.value for event in events]


@in_loop
async def test_all_members_get_events_of_all_sizes_despite_loss(member):
    sent = [bytes([size % 251]) * size for size in (0, 1, 995, 996, 5000, 65_536)]
    async with member("a") as a, member("b", a, start="earliest") as b, member("c", a, start="earliest") as c:
        for group in (a, b, c):
            group.set_faults(Faults(loss=0.2))
        places = await asyncio.gather(*(b.publish("press", value) for value in sent))
        for group in (a, b, c):
            events = await take(group, len(sent))
            assert [(e.place, e.topic, e.value, e.tag) for e in events] == [
                (place, "press", value, None) for place, value in zip(places, sent, strict=True)
            ]


@in_loop
async def test_a_merge_makes_events_late_and_replay_gives_both_sides_one_order(member):
    async with member("a") as a, member("b", a) as b:
        a.set_faults(Faults(block=[b.address]))
        places = [await group.publish("t", b"%d" % n) for n, group in enumerate((a, b, a))]
        assert values(await take(a, 2)) == [b"0", b"2"]
        assert values(await take(b, 1)) == [b"1"]
        a.set_faults(Faults())
        await status_until(a, lambda status: status["late"] == 1)
        assert values([event async for event in a.replay()]) == [b"0", b"2"]  # The late one was not yielded yet.
        assert [(event.value, event.tag) for event in await take(a, 1)] == [(b"1", "late")]
        assert [(event.value, event.tag) for event in await take(b, 2)] == [(b"0", "late"), (b"2", None)]
        for group in (a, b):
            assert [event.place async for event in group.replay()] == places
            assert [event.place async for event in group.replay(after=places[0])] == places[1:]


@in_loop
async def test_a_newcomer_starts_now_unless_it_asks_for_the_earliest(member):
    async with member("a") as a:
        await a.publish("t", b"before")
        await take(a, 1)
        async with member("b", a) as b, member("c", a, start="earliest") as c:
            await a.publish("t", b"after")
            assert values(await take(b, 1)) == [b"after"]
            assert values(await take(c, 2)) == [b"before", b"after"]


@in_loop
async def test_a_restart_flags_only_what_was_yielded_and_not_acknowledged(member):
    async with member("a") as a:
        await asyncio.gather(*(a.publish("t", b"%d" % n) for n in range(3)))
        await a.ack((await take(a, 2, ack=False))[0])
    async with member("a"):
        pass
    async with member("a") as a:
        assert [(event.value, event.tag) for event in await take(a, 2)] == [(b"1", "redelivered"), (b"2", None)]


@pytest.mark.slow
@in_loop
async def test_events_that_all_journals_deleted_are_reported_as_missed(member):
    async with member("a", retention_s=1) as a:
        async with member("b", a):
            pass
        old = [await a.publish("t", b"old") for _ in range(2)]
        await take(a, 2)

        async def trimmed():
            with contextlib.suppress(errors.EventsLost):  # Trimming overtook this very replay.
                return [event async for event in a.replay()] == []

        await async_wait_until(trimmed, "trimming", bound_s=120)
        with pytest.raises(errors.EventsLost, match="Cannot replay"):
            await anext(a.replay(after=old[0]))
        await a.publish("t", b"new")
        async with member("b", a) as b:
            missed, event = await take(b, 2)
            assert missed == Missed(source=old[0].source, first=1, last=2, number=1)
            assert event.value == b"new"


@in_loop
async def test_closing_waits_for_a_peer_to_have_the_events_or_warns(member, caplog):
    async with member("a") as a:
        async with member("b", a) as b:
            await b.publish("t", bytes(20_000))
        assert "Events not confirmed" not in caplog.text
        assert values(await take(a, 1)) == [bytes(20_000)]
        async with member("b", a) as b:
            b.set_faults(Faults(block=[a.address]))
            await b.publish("t", b"unsent")
        assert "Events not confirmed" in caplog.text
        async with member("b", a):
            assert values(await take(a, 1)) == [b"unsent"]


@in_loop
async def test_steady_trimming_does_not_overtake_a_replay_from_the_oldest_event(member):
    async with member("a", retention_s=1, deliver=False) as a:
        places = await asyncio.gather(*(a.publish("t", b"") for _ in range(600)))
        await status_until(a, lambda status: status["delivered"] == 600)
        replayed = []
        async for event in a.replay():
            if not replayed:
                start = a._node.member.state.round
                await async_wait_until(
                    lambda start=start: a._node.member.state.round > start + 100, "100 more rounds", bound_s=120
                )
            replayed.append(event.place)
        assert replayed == places[600 - len(replayed) :]


class ListUplink:
    def __init__(self):
        self.written, self.broken = [], False

    def run(self, port, stop):
        port.set_reachable(True)
        while not stop.wait(0.01):
            if self.broken:
                raise errors.StateError("The checkpoint is lost")
            if port.elected() and (events := port.read(port.uplinked())):
                self.written += events
                port.report_checkpoint({event.place.source: event.place.sequence for event in events})


@in_loop
async def test_a_plain_member_learns_that_its_event_was_uplinked(member):
    uplink = ListUplink()
    async with member("a", uplink=uplink, deliver=False) as a, member("b", a) as b:
        await b.uplinked(await b.publish("t", bytes(3000)))
        assert values(uplink.written) == [bytes(3000)]
        await status_until(b, lambda status: (status["gateway"], status["uplink_backlog"]) == ("a", 0))
        uplink.broken = True
        with pytest.raises(errors.StateError, match="checkpoint is lost"):
            await a.uplinked(await a.publish("t", b""))
        assert (await a.status())["uplink"]["state"] == "stopped"
        assert len(await take(b, 2)) == 2


@in_loop
async def test_publish_waits_while_the_journal_is_full_of_unacknowledged_events(member):
    async with member("a", journal_mb=1, retention_s=1) as a:

        async def publish():
            for _ in range(40):
                await a.publish("t", bytes(60_000))

        publishing = asyncio.create_task(publish())
        status = await status_until(a, lambda status: status["problems"])
        assert "Journal is full" in status["problems"][0]
        assert "not acknowledged" in status["problems"][0]
        assert not publishing.done()
        for _ in range(40):
            await take(a, 1)
        await publishing


@in_loop
async def test_a_wrong_key_is_reported_on_both_sides_and_can_be_fixed_while_running(member, tmp_path, caplog):
    file = tmp_path / "key"
    file.write_text(generate_key())
    async with member("a") as a, member("b", a, key=file) as b:
        await b.publish("t", b"alone")
        await async_wait_until(
            lambda: "No other member responds" in caplog.text and "Datagram rejected" in caplog.text,
            "both warnings",
            bound_s=120,
        )
        assert (await a.status())["datagrams"]["sent"] == 0
        file.write_text("half a ke")
        await async_wait_until(lambda: "keeps its current keys" in caplog.text, "the warning about keys", bound_s=120)
        file.write_text(KEY)
        assert values(await take(a, 1)) == [b"alone"]


@in_loop
async def test_junk_datagrams_are_counted_and_get_no_response(member):
    async with member("a") as a:
        with socket.socket(type=socket.SOCK_DGRAM) as other:
            for junk in (b"", b"\x01", b"\x01" * 100, b"\xff" * 9000):
                other.sendto(junk, ("127.0.0.1", int(a.address.split(":")[1])))
        status = await status_until(a, lambda status: status["datagrams"]["rejected"] == 4)
        assert status["datagrams"]["sent"] == 0


@in_loop
async def test_a_refused_call_publishes_nothing_and_leaves_the_member_running(member):
    async with member("a") as a:
        with pytest.raises(errors.LimitExceeded, match="65,537 bytes"):
            await a.publish("t", bytes(65_537))
        for topic, value in (("", b""), ("a b", b""), ("t\n", b""), ("t" * 250, b""), ("t", "text"), ("t", 5)):
            with pytest.raises(errors.SettingsError, match="Invalid"):
                await a.publish(topic, value)
        assert (await a.publish("t", bytearray(b"ok"))).sequence == 1
        await take(a, 1)
        with pytest.raises(errors.SettingsError, match="Cannot acknowledge"):
            await a.ack([event async for event in a.replay()][0])  # noqa: RUF015


@pytest.mark.parametrize(
    "setting",
    [
        {"listen": "7470"},
        {"join": ["saw"]},
        {"join": "saw:70000"},
        {"member": "a b"},
        {"hold": 0},
        {"hold": 1.5},
        {"retention_s": float("nan")},
        {"journal_mb": "1"},
        {"start": "late"},
        {"uplink": "topic"},
    ],
    ids=str,
)
def test_an_invalid_setting_is_refused(member, setting):
    with pytest.raises(errors.SettingsError, match=f"Invalid {next(iter(setting))}"):
        member("a", **setting)


@in_loop
async def test_closing_ends_iteration_and_waits(member):
    group = member("a")
    with pytest.raises(errors.SettingsError, match="not open"):
        await group.publish("t", b"")
    async with group:
        reading = asyncio.create_task(anext(group, "ended"))
        waiting = asyncio.create_task(group.uplinked(Place(1, 2, 3)))
        await group.status()
    assert await reading == "ended"
    for call in (waiting, group.publish("t", b"")):
        with pytest.raises(errors.SubscriptionEnded, match="closed"):
            await call


@in_loop
async def test_a_directory_or_port_that_is_in_use_is_refused(member):
    async with member("a") as a:
        with pytest.raises(errors.StoreUnavailable, match="Directory is in use"):
            await member("a").__aenter__()
        with pytest.raises(errors.EnvironmentProblem, match="Cannot listen"):
            await member("b", listen=a.address).__aenter__()
        await a.publish("t", b"still here")
        assert values(await take(a, 1)) == [b"still here"]


@pytest.mark.parametrize(
    ("statement", "message"),
    [
        ("PRAGMA user_version = 2", "Unsupported journal version"),
        ("PRAGMA application_id = 7", "Not an edge journal"),
        ("UPDATE member SET group_name = 'yard'", "belongs to another group"),
        ("UPDATE member SET state = 'x'", "Journal is damaged"),
        (None, "Journal is damaged"),
    ],
)
@in_loop
async def test_a_foreign_or_damaged_journal_is_refused_and_left_alone(member, tmp_path, statement, message):
    async with member("a"):
        pass
    path = tmp_path / "a" / "journal.db"
    if statement:
        with contextlib.closing(sqlite3.connect(path, isolation_level=None)) as database:
            database.execute(statement)
    else:
        path.write_bytes(b"not a database" * 100)
    before = path.read_bytes()
    with pytest.raises(errors.StateError, match=message):
        await member("a").__aenter__()
    assert path.read_bytes() == before


@in_loop
async def test_a_deleted_journal_stops_the_member_which_then_joins_as_a_newcomer(member, tmp_path, caplog):
    async with member("a") as a:
        with pytest.raises(errors.StateError, match="Journal was deleted"):  # noqa: PT012
            async with member("b", a) as b:
                address, first = b.address, await b.publish("t", b"first")
                await take(b, 1)
                await take(a, 1)
                (tmp_path / "b" / "journal.db").unlink()
                await anext(b)
        assert "The member has stopped. Journal was deleted" in caplog.text
        async with member("b", a, listen=address) as b:
            assert "New journal at a known address" in caplog.text
            assert (await b.publish("t", b"second")).source != first.source
            assert values(await take(a, 1)) == values(await take(b, 1)) == [b"second"]


@in_loop
async def test_a_restored_journal_fetches_what_it_lost_and_repeats_no_number(member, tmp_path):
    async with member("a") as a:
        async with member("b", a):
            pass
        shutil.copytree(tmp_path / "b", tmp_path / "backup")
        async with member("b", a) as b:
            await b.publish("t", b"after the backup")
            await take(a, 1)
        async with member("b", a, dir=tmp_path / "backup") as b:
            assert values(await take(b, 1)) == [b"after the backup"]
            await b.publish("t", b"after the restore")
            assert values(await take(a, 1)) == [b"after the restore"]


@in_loop
async def test_a_clock_a_year_ahead_is_reported_and_keeps_causes_first(member, monkeypatch):
    async with member("a") as a, member("b", a) as b:
        with monkeypatch.context() as patch:
            patch.setattr(time, "time_ns", lambda now=time.time_ns: now() + 365 * 86400 * 10**9)
            cause = await a.publish("t", b"cause")
        await take(b, 1)
        assert await b.publish("t", b"effect") > cause
        assert [(event.value, event.late) for event in await take(a, 2)] == [(b"cause", False), (b"effect", False)]
        assert "Clocks differ: the group's time is 31,53" in (await b.status())["problems"][0]


@pytest.mark.may_skip("cannot mount a small disk")
@in_loop
async def test_a_full_disk_stops_the_member_and_keeps_every_confirmed_event(member, tmp_path):
    with contextlib.ExitStack() as stack:
        try:
            disk = stack.enter_context(small_disk(tmp_path / "disk", megabytes=4))
        except NotMounted as reason:
            pytest.skip(f"cannot mount a small disk: {reason}")
        async with member("a", dir=disk / "a") as a:
            places = [await a.publish("t", b"kept")]
        with pytest.raises(errors.StoreUnavailable, match="Disk is full"):  # noqa: PT012
            async with member("a", dir=disk / "a") as a:
                with Full(disk):
                    while True:
                        places.append(await a.publish("t", bytes(500)))
        async with member("a", dir=disk / "a") as a:
            assert [event.place for event in await take(a, len(places))] == places


@pytest.mark.parametrize("step_s", [-3_600, 3_600])
@in_loop
async def test_a_step_of_the_clock_does_not_affect_health_or_metrics(member, tmp_path, monkeypatch, step_s):
    def metrics():
        return nodes.EdgeMetrics("hall", lambda: read_status(tmp_path / "a"))

    running, real = metrics(), time.time
    async with member("a"):
        monkeypatch.setattr(time, "time", lambda: real() + step_s)
        assert running.health().state == "ok"
        await async_wait_until(
            lambda: abs(read_status(tmp_path / "a")["time"] - time.time()) < 600, "a current status", bound_s=120
        )
        assert (running.health().state, bool(list(running.collect()))) == ("ok", True)
    monkeypatch.setattr(time, "time", lambda: real() + 2 * step_s)
    assert metrics().health().state == "starting", "an earlier process wrote this status"
    monkeypatch.setattr(nodes, "_STALE_S", 0)
    assert not running.health().live, "the status is no longer written"
