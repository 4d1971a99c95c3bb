"""The checker's verdict on real processes, over loopback and between network namespaces."""

import contextlib
import os
import shutil
import signal
import subprocess
import time

import pytest
from edge_groups.checker import check
from edge_groups.processes import Process, publish_for, site, wait_for_values


def finish(members):
    for member in members:
        assert member.stop() == 0, member.errors()
        assert "Traceback" not in member.errors()
    return check([member.history() for member in members])


@pytest.mark.timeout(900)
@pytest.mark.parametrize(
    ("count", "seconds"), [pytest.param(4, 0.5, marks=pytest.mark.slow), pytest.param(32, 5, marks=pytest.mark.long)]
)
def test_processes_with_loss_a_kill_a_split_and_a_join(tmp_path, count, seconds):
    with site(tmp_path) as members:
        members += [Process(tmp_path, f"m{number}", "--listen", "127.0.0.1:0") for number in range(count)]
        *founders, newcomer = members
        for member in members:
            member.set_faults(loss=0.1)
        founders[0].start().wait_for_members(1)
        join = ("--join", founders[0].status()["address"])
        for member in founders[1:]:
            member.start(*join)
        for member in founders:
            member.wait_for_members(count - 1)
        sent = []
        publish_for(founders, seconds, 50, sent)

        victim = founders[-1]
        address = victim.status()["address"]
        victim.stop(signal.SIGKILL)
        publish_for(founders[:-1], seconds, 50, sent)
        victim.start("--listen", address, *join).wait_for_members(count - 1)

        left, right = founders[: count // 3], founders[count // 3 :]
        for member in left:
            member.set_faults(loss=0.1, block=[other.status()["address"] for other in right])
        left[0].wait_for_members(len(left))
        before = len(sent)
        publish_for([left[0], right[0]], seconds, 50, sent)
        wait_for_values(left, sent[before::2])
        wait_for_values(right, sent[before + 1 :: 2])
        assert not left[0].values() & set(sent[before + 1 :: 2])
        for member in left:
            member.set_faults(loss=0.1)

        newcomer.start(*join).wait_for_members(count)
        newcomer.joined, before = time.monotonic(), len(sent)
        publish_for(members, seconds, 50, sent)
        wait_for_values(founders, sent)
        wait_for_values([newcomer], sent[before:])
        counts = finish(members)
    assert counts["published"] == len(sent)
    assert counts["in order"] > counts["late"] > 0 == counts["missed"]


def ip(*arguments):
    subprocess.run(["ip", *arguments], check=True, capture_output=True)


@contextlib.contextmanager
def two_switches(hosts):
    """Yields a namespace for each host, and one with two bridges. Even hosts are on one, and a trunk joins the two."""
    names = [f"edge{os.getpid()}-{name}" for name in (*range(hosts), "switch")]
    switch = names[-1]
    with contextlib.ExitStack() as stack:
        for name in names:
            try:
                ip("netns", "add", name)
            except subprocess.CalledProcessError as error:
                pytest.skip(f"cannot create a network namespace: {error.stderr.decode().strip()}")
            stack.callback(ip, "netns", "delete", name)
        ip("-n", switch, "link", "add", "trunk0", "type", "veth", "peer", "name", "trunk1")
        for side in (0, 1):
            ip("-n", switch, "link", "add", f"br{side}", "up", "type", "bridge")
            ip("-n", switch, "link", "set", f"trunk{side}", "master", f"br{side}", "up")
        for number, name in enumerate(names[:-1]):
            ip("-n", switch, "link", "add", f"port{number}", "type", "veth", "peer", "name", "eth0", "netns", name)
            ip("-n", switch, "link", "set", f"port{number}", "master", f"br{number % 2}", "up")
            ip("-n", name, "address", "add", f"10.77.0.{number + 1}/24", "dev", "eth0")
            ip("-n", name, "link", "set", "eth0", "up")
            ip("-n", name, "link", "set", "lo", "up")
        yield names[:-1], switch


@pytest.mark.may_skip("cannot create a network namespace")
@pytest.mark.may_skip("needs iproute2")
@pytest.mark.long
@pytest.mark.timeout(900)
@pytest.mark.skipif(not shutil.which("ip"), reason="needs iproute2")
def test_hosts_in_network_namespaces_with_a_cut_cable(tmp_path):
    with two_switches(6) as (namespaces, switch), site(tmp_path) as members:
        for number, namespace in enumerate(namespaces):
            prefix = ("ip", "netns", "exec", namespace)
            members.append(Process(tmp_path, f"m{number}", "--join", "10.77.0.1:7470", prefix=prefix).start())
        for member in members:
            member.wait_for_members(6)
        sent = []
        publish_for(members, 2, 50, sent)
        wait_for_values(members, sent)

        ip("-n", switch, "link", "set", "trunk0", "down")
        before = len(sent)
        publish_for(members, 4, 50, sent)
        for side in (0, 1):
            wait_for_values(members[side::2], sent[before + side :: 2])
            members[side].wait_for_members(3)
            assert not members[side].values() & set(sent[before + 1 - side :: 2])
        members[3].stop(signal.SIGKILL)  # It starts again on the side that cannot reach its join address.
        members[3].start().wait_for_members(3)
        publish_for(members, 1, 50, sent)

        ip("-n", switch, "link", "set", "trunk0", "up")
        publish_for(members, 2, 50, sent)
        wait_for_values(members, sent)
        for member in members:
            member.wait_for_members(6)
        counts = finish(members)
    assert counts["in order"] + counts["late"] == 6 * len(sent)
    assert counts["in order"] > counts["late"] > 0
