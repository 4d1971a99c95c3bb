"""Meshes with real sockets and TLS on loopback."""

import asyncio
import logging
import socket
import ssl

import msgspec
import pytest
import uvloop
from relay_mesh.certificates import Authority
from relay_mesh.loopback import Mesh, Order
from relay_server.link import Link, reserved_port
from waiting import async_wait_until

from totalorder.errors import Error, SettingsError
from totalorder.relay.core.spans import Span
from totalorder.relay.mesh import links, wire
from totalorder.relay.overlay.ids import format_id
from totalorder.relay.overlay.messages import Data, Peer, Peers, Want
from totalorder.relay.overlay.trees import tree_key
from totalorder.relay.overlay.tuning import Tuning
from totalorder.subscriber.position import witnessed
from totalorder.subscriber.witness import Witness, Witnesses

pytestmark = pytest.mark.slow

PATIENT = Tuning(peer_timeout_s=60, beat_timeout_s=60, fallback_s=60, slow_s=60, child_timeout_s=60)
"""No timeout expires, however busy the machine is."""


@pytest.fixture
def run(caplog):
    """Runs a scenario with a mesh, and fails if anything logs a traceback."""

    def runner(scenario, loop=uvloop):
        async def main():
            async with Mesh() as mesh:
                await scenario(mesh)

        loop.run(main())
        assert [record.getMessage() for record in caplog.records if record.levelno >= logging.ERROR] == []

    return runner


@pytest.fixture
def tls(tmp_path):
    return Authority(tmp_path).issue()


def frame(value):
    body = value if isinstance(value, bytes) else msgspec.msgpack.encode(value)
    return len(body).to_bytes(4, "big") + body


def hello(address):
    return frame(wire.Hello(1, "shop/log", Peer("0" * 32, address)))


async def connect(member, **options):
    host, port = member.address.split(":")
    return await asyncio.open_connection(host, int(port), **options)


async def closed(reader, writer):
    """Returns what the relay sends before it closes the connection."""
    try:
        return await asyncio.wait_for(reader.read(), 30)
    except OSError:
        return b""
    finally:
        writer.transport.abort()


@pytest.mark.parametrize("loop", [uvloop, asyncio], ids=["uvloop", "asyncio"])
def test_the_feed_serves_each_event_once_and_a_dead_root_is_succeeded(run, tls, loop):
    async def scenario(mesh):
        for _ in range(5):
            await mesh.start(tuning=PATIENT, **tls)
        await mesh.follow("orders")
        mesh.order.publish("orders", count=20)
        mesh.order.publish("payments", count=5)
        mesh.order.publish("orders", b"x" * 100_000, count=30)  # many windows
        await mesh.complete("orders")
        assert (len(mesh.order.served), set(mesh.order.served.values())) == (50, {1})
        (root,) = mesh.readers("orders")
        assert root.tree("orders")["children"] == sorted(root.peers)
        await mesh.stop(root)
        mesh.order.publish("orders", count=20)
        await mesh.complete("orders")
        await async_wait_until(lambda: len(mesh.readers("orders")) == 1, "one new root")
        for member in mesh.members:
            member.source.release("orders")
        await async_wait_until(
            lambda: not any(m.rings or m.source.status()["trees"] for m in mesh.members), "the tree is gone"
        )

    run(scenario, loop)


def test_a_replacement_stops_the_old_relay_and_gets_history_from_its_parent(run):
    async def scenario(mesh):
        for _ in range(3):
            await mesh.start(tuning=PATIENT)
        await mesh.follow("orders")
        mesh.order.publish("orders", count=10)
        await mesh.complete("orders")
        (root,) = mesh.readers("orders")
        old, stopped = next(member for member in mesh.members if member is not root), []
        old.source.on_replaced = lambda: stopped.append(True)
        new = await mesh.start(replaces=old.source.peer.hex_id, join=[root.address], tuning=PATIENT)
        await async_wait_until(lambda: stopped, "the old relay learns of its replacement")
        await mesh.stop(old)
        await mesh.follow("orders")
        await mesh.complete("orders")
        assert new.source.peer.hex_id == old.source.peer.hex_id
        assert set(mesh.order.served.values()) == {1}

    run(scenario)


def test_a_root_reports_an_error_of_its_feed(run):
    class Broken(Order):
        def read(self, trees, start):
            raise Error("Not authorized")

    async def scenario(mesh):
        member = await mesh.start(order=Broken())
        member.source.want("orders")
        await async_wait_until(lambda: member.errors, "the error reaches the server")
        assert member.errors[0].what == "Not authorized"

    run(scenario)


def test_relays_may_share_one_join_list(run):
    async def scenario(mesh):
        with socket.create_server(("127.0.0.1", 0)) as probe:
            port = probe.getsockname()[1]
        seeds = [f"localhost:{port}", f"127.0.0.1:{port}"]
        await mesh.start(listen=seeds[1], join=seeds)
        await mesh.start(join=seeds)
        await mesh.follow()
        with pytest.raises(SettingsError, match=f"Cannot listen for peers on {seeds[1]}: Address already in use"):
            await mesh.start(listen=seeds[1])

    run(scenario)


@pytest.mark.parametrize(
    ("difference", "its_problem", "our_problem"),
    [
        ("authority", "TLS failed: self-signed certificate in certificate chain", ""),
        ("authority, but trusts ours", "Cannot connect to relay", "TLS failed: self-signed certificate"),
        ("no TLS", "It closed the connection|No response", ""),
        ("domain", "Different domain: it serves 'shop/log'", "Different domain: it serves 'bank/log'"),
        ("incarnation", "If the domain was recreated", "Different domain: it serves 'shop/new'"),
    ],
)
def test_a_relay_that_does_not_belong_is_refused(run, tls, tmp_path, difference, its_problem, our_problem):
    other = Authority(tmp_path, "other").issue()
    both = tmp_path / "both.pem"
    both.write_bytes(other["ca"].read_bytes() + tls["ca"].read_bytes())

    async def scenario(mesh):
        settings = {
            "authority": other,
            "authority, but trusts ours": other | {"ca": both},
            "no TLS": {},
            "domain": tls | {"order": Order("bank/log")},
            "incarnation": tls | {"order": Order("shop/new")},
        }
        ours = await mesh.start(**tls)
        stranger = await mesh.start(**settings[difference])
        await async_wait_until(lambda: any(text in stranger.problems for text in its_problem.split("|")), its_problem)
        await async_wait_until(lambda: our_problem in ours.problems, our_problem)
        assert ours.peers == stranger.peers == set()

    run(scenario)


def test_a_connection_without_a_certificate_gets_nothing(run, tls):
    async def scenario(mesh):
        member = await mesh.start(**tls)
        context = ssl.create_default_context(cafile=tls["ca"])
        context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
        assert await closed(*await connect(member, ssl=context)) == b""
        await async_wait_until(
            lambda: "peer did not return a certificate" in member.problems, "the refusal is reported"
        )

    run(scenario)


@pytest.mark.parametrize(
    ("introduced", "data", "problem"),
    [
        (False, b"GET / HTTP/1.1\r\n\r\n", "Frame too large"),
        (False, frame({"version": 2}), "Unsupported protocol version: it has 2"),
        (True, b"\xff\xff\xff\xff", "Frame too large: 4,294,967,295 bytes, and the limit is 67,108,864"),
        (True, frame(Data(Span("orders", 9, 3), False)), "Malformed frame"),
    ],
)
def test_a_bad_frame_closes_only_its_own_link(run, introduced, data, problem):
    async def scenario(mesh):
        first, _ = await mesh.start(tuning=PATIENT), await mesh.start(tuning=PATIENT)
        await async_wait_until(lambda: first.peers, "the second relay joins")
        reader, writer = await connect(first)
        writer.write(hello(first.address) * introduced + data)
        await closed(reader, writer)
        assert problem in first.problems
        await mesh.follow("orders")
        mesh.order.publish("orders")
        await mesh.complete("orders")

    run(scenario)


def test_silent_connections_are_closed_and_do_not_keep_a_relay_out(run, monkeypatch):
    monkeypatch.setattr(links, "MAX_HANDSHAKES", 3)

    async def scenario(mesh):
        member = await mesh.start()
        with monkeypatch.context() as patch:
            patch.setattr(links, "HANDSHAKE_S", 1000)
            silent = [await connect(member) for _ in range(5)]
            await closed(*silent[0])
            await mesh.start()
            await mesh.follow()
            for _, writer in silent:
                writer.transport.abort()
            patch.setattr(links, "HANDSHAKE_S", 0.05)
            await closed(*await connect(member))

    run(scenario)


def test_a_relay_without_tls_does_not_connect_beyond_loopback(run, monkeypatch):
    async def scenario(mesh):
        member, dialled = await mesh.start(), []
        _, writer = await connect(member)

        async def refuse(host, port, **_):
            dialled.append(host)
            raise ConnectionRefusedError

        monkeypatch.setattr(asyncio, "open_connection", refuse)
        writer.write(hello(member.address) + frame(Peers([Peer("1" * 32, "relay.invalid:8471")])))
        await async_wait_until(lambda: "relay.invalid:8471: Mutual TLS is required" in member.problems, "the refusal")
        writer.transport.abort()
        assert dialled == []

    run(scenario)


def test_a_child_that_never_reads_has_no_queue_and_is_removed(run, monkeypatch):
    async def scenario(mesh):
        key = format_id(tree_key("shop/log", "orders"))
        await mesh.start(tuning=PATIENT)
        root = await mesh.start(replaces=key, tuning=PATIENT)
        await mesh.follow("orders")
        writers = []

        def accept(_, writer):
            writers.append(writer)
            writer.write(hello(address))
            writer.transport.pause_reading()

        server = await asyncio.start_server(accept, "127.0.0.1", 0)
        address = f"127.0.0.1:{server.sockets[0].getsockname()[1]}"
        writers.append((await connect(root))[1])
        writers[0].write(hello(address) + frame(Want("orders", None)))
        await async_wait_until(lambda: len(writers) == 2, "the root connects to its child")
        mesh.order.publish("orders", b"x" * 100_000, count=300)
        await mesh.complete("orders")
        assert 0 < root.source._links._outbound[address].queued < 500_000
        monkeypatch.setattr(links, "WRITE_S", 0.2)
        await async_wait_until(lambda: address not in root.tree("orders")["children"], "the child is removed")
        server.close()
        for writer in writers:
            writer.transport.abort()

    run(scenario)


def test_a_link_that_makes_progress_outlasts_every_timeout(run, tls, monkeypatch, caplog):
    monkeypatch.setattr(links, "WRITE_S", 2)
    caplog.set_level(logging.INFO)

    async def scenario(mesh):
        tuning = Tuning(fallback_s=3, slow_s=60)
        with reserved_port() as port, Link(port, rate=1_500_000) as link:
            await mesh.start(listen=str(port), advertise=str(link.port), tuning=tuning, **tls)
            await mesh.start(replaces=format_id(tree_key("shop/log", "orders")), tuning=tuning, **tls)
            await mesh.follow("orders")
            caplog.clear()
            mesh.order.publish("orders", b"x" * 9_000_000)
            await mesh.complete("orders")
            assert (mesh.order.served, caplog.messages) == ({1: 1}, [])

    run(scenario)


def test_an_event_above_the_frame_limit_reaches_a_child_through_kafka(run, monkeypatch):
    monkeypatch.setattr(wire, "MAX_MESSAGE_BYTES", 10_000)

    async def scenario(mesh):
        for _ in range(2):
            await mesh.start(tuning=Tuning(fallback_s=0.7, beat_timeout_s=60))
        await mesh.follow("orders")
        (root,) = mesh.readers("orders")
        mesh.order.publish("orders", b"x" * 20_000)
        await mesh.complete("orders")
        assert "Frame too large" in root.problems

    run(scenario)


def test_an_idle_link_closes_without_a_failure_and_opens_again(run, monkeypatch):
    async def scenario(mesh):
        quiet = Tuning(ping_s=1000, peer_timeout_s=2000, maintain_s=1000, tick_s=0.02)
        first, second = await mesh.start(tuning=quiet), await mesh.start(tuning=quiet)
        await mesh.follow()
        await async_wait_until(
            lambda: not any(link.queued for m in mesh.members for link in outbound(m).values()), "all is sent"
        )
        for member in mesh.members:
            member.source._links.tick(asyncio.get_running_loop().time() + links.IDLE_S + 1)
            assert outbound(member) == {}
        await mesh.follow("orders")
        assert (first.peers, second.peers) == ({second.address}, {first.address})

    def outbound(member):
        return member.source._links._outbound

    run(scenario)


def test_a_child_gets_the_witnesses_of_the_root(run):
    async def scenario(mesh):
        witnesses = {await mesh.start(tuning=PATIENT): Witnesses() for _ in range(2)}
        for member, own in witnesses.items():
            member.source._origin = witnessed(member.source._origin, own)
        await mesh.follow("orders")
        witnesses[mesh.readers("orders")[0]].add(Witness(9, 1_000))
        mesh.order.publish("orders")
        await mesh.complete("orders")
        assert [own.newest for own in witnesses.values()] == [Witness(9, 1_000)] * 2

    run(scenario)
