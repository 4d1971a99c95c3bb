"""The faults of a fault-injection run, by name.

A fault is over when its function returns, but the process that it hit may still be down.
"""

import signal
import time
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING

from fault_injection import cluster
from fault_injection.participants import HEALED_S, OUTAGE_S, Command, signalled, stopped
from harness.small_disk import Full
from waiting import wait_until

if TYPE_CHECKING:
    from torture import Storm

_CLOCK_JUMP_MS = 3_600_000
_FREEZE_S = 75
"""Longer than the default timeouts of the job and of Kafka's clients."""
_JOB_OUTAGE_S = (70, 120)
"""Longer than the default timeouts of subscribers."""
_AFTER_ELECTION_S = 6
"""Long enough for the publisher to reach the new leaders while the old one is still unreachable."""
_FULL = "Disk is full"
Fault = Callable[["Storm"], None]


# --- kills ------------------------------------------------------------------------------------------------------------


def _kill_driver(storm: "Storm") -> None:
    storm.job.kill()


def _kill_java(storm: "Storm") -> None:
    signalled(storm.job.below("java"), signal.SIGKILL)


def _kill_worker(storm: "Storm") -> None:
    signalled(storm.choose(storm.job.below("totalorder.streaming.daemon")), signal.SIGKILL)


def _kill_source(storm: "Storm") -> None:
    signalled(storm.job.below("python_streaming_source_runner"), signal.SIGKILL)


def _kill_subscriber(storm: "Storm") -> None:
    signalled(storm.choose([one.pid for one in storm.subscribers.values()]), signal.SIGKILL)


def _kill_subscribers(storm: "Storm") -> None:
    signalled([one.pid for one in storm.subscribers.values()], signal.SIGKILL)


def _restart_subscribers(storm: "Storm") -> None:
    for one in storm.subscribers.values():
        one.restart()


def _kill_broker(storm: "Storm") -> None:
    storm.choose_broker().kill()
    # In a cluster, it may stay down for long enough that the others take over.
    storm.pass_time(storm.pick(0, 5 if len(storm.cluster.nodes) == 1 else 15))
    storm.cluster.start()


def _kill_brokers(storm: "Storm") -> None:
    storm.cluster.kill()
    storm.pass_time(storm.pick(0, 5))
    storm.cluster.start()


def _kill_broker_amid_a_start(storm: "Storm") -> None:
    """Kill the broker at a random step of the job's start-up."""
    storm.job.kill()
    storm.pass_time(storm.pick(0, 15))
    _kill_broker(storm)


def _restart_broker(storm: "Storm") -> None:
    storm.choose_broker().stop()
    storm.pass_time(storm.pick(0, 5))
    storm.cluster.start()


def _kill_all(storm: "Storm") -> None:
    _kill_subscribers(storm)
    for command in storm.commands:
        command.kill()
    _kill_brokers(storm)


def _kill_lineage(storm: "Storm") -> None:
    _lineage(storm).kill()


def _kill_lineage_java(storm: "Storm") -> None:
    signalled(_lineage(storm).below("java"), signal.SIGKILL)


# --- stalls -----------------------------------------------------------------------------------------------------------


def _stand(storm: "Storm", pids: list[int]) -> None:
    with stopped(pids):
        storm.pass_time(storm.pick(1, 10))


def _stop_driver(storm: "Storm") -> None:
    _stand(storm, [storm.job.process.pid])


def _stop_java(storm: "Storm") -> None:
    _stand(storm, storm.job.below("java"))


def _stop_python(storm: "Storm") -> None:
    _stand(storm, storm.choose(storm.job.below("python")))


def _stop_broker(storm: "Storm") -> None:
    _stand(storm, storm.choose(_brokers(storm)))


def _freeze_broker(storm: "Storm") -> None:
    with stopped(storm.choose(_brokers(storm))):
        storm.pass_time(_FREEZE_S)


def _stop_subscriber(storm: "Storm") -> None:
    _stand(storm, storm.choose([one.pid for one in storm.subscribers.values()]))


def _stop_lineage(storm: "Storm") -> None:
    _stand(storm, storm.choose(_lineage(storm).all))


def _stop_machine(storm: "Storm") -> None:
    """Suspend everything except the publisher, which runs in the test's own process."""
    _stand(storm, [*_brokers(storm), *storm.everybody])


def _stop_machine_without_broker(storm: "Storm") -> None:
    """Freeze the brokers with requests in flight, then suspend the rest for longer than the outage timeout."""
    with stopped(_brokers(storm)):
        storm.pass_time(1)
        storm.cluster.kill()
    storm.pass_time(0.5)
    with stopped(storm.everybody):
        storm.pass_time(OUTAGE_S + 5)
    storm.cluster.start()


# --- outages of the job -----------------------------------------------------------------------------------------------


def _job_outage(storm: "Storm", *, kills_broker: bool = False) -> None:
    """Keep the job down beside a standby sampler. Live subscribers must make progress after each restart."""
    live = [one for one in storm.subscribers.values() if one.is_live]
    with storm.standby_sampler(), storm.job.down():
        end = time.monotonic() + storm.pick(*_JOB_OUTAGE_S)
        storm.until_delivered("the job was killed", live)
        if kills_broker:
            _kill_broker(storm)
            storm.until_delivered("a broker was killed without the job", live)

        while time.monotonic() < end:
            for one in live:
                if storm.pick(0, 1) < 0.5:
                    one.restart()
                else:
                    signalled([one.pid], signal.SIGKILL)
            storm.until_delivered("a restart without the job", live)
            storm.pass_time(storm.pick(0, 20))


# --- faults that could put an effect before its cause -----------------------------------------------------------------


def _lose_leader(storm: "Storm", *, is_killed: bool) -> None:
    """Kill or suspend the leader of an event partition until others have taken over."""
    number = cluster.leader_of(storm.cluster, storm.choose_topic())
    node = storm.cluster.node(number)
    if is_killed:
        node.kill()
    with stopped([] if is_killed else [node.pid]):
        cluster.until_replaced(storm.cluster, number)
        storm.pass_time(_AFTER_ELECTION_S)
    storm.cluster.start()


def _add_partition(storm: "Storm") -> None:
    topic, counts = storm.choose_topic(), storm.publisher.partitions
    cluster.add_partitions(storm.cluster, topic, counts[topic] + 1)
    counts[topic] += 1
    storm.pass_time(_AFTER_ELECTION_S)


def _add_partition_beside_standby(storm: "Storm") -> None:
    with storm.standby_sampler():
        _add_partition(storm)


def _without_job(storm: "Storm", fault: Fault) -> None:
    """Inject a fault while a standby samples."""
    live = [one for one in storm.subscribers.values() if one.is_live]
    with storm.standby_sampler(), storm.job.down():
        storm.until_delivered("the job was killed", live)
        fault(storm)
        storm.until_delivered("a fault without the job", live)


_kill_leader, _suspend_leader = partial(_lose_leader, is_killed=True), partial(_lose_leader, is_killed=False)


# --- other faults -----------------------------------------------------------------------------------------------------


def _clock_jump(storm: "Storm") -> None:
    for off_ms in (_CLOCK_JUMP_MS, -_CLOCK_JUMP_MS, 0):
        storm.publisher.clock_off_ms = off_ms
        storm.pass_time(storm.pick(0.5, 2))


def _fill_checkpoint(storm: "Storm") -> None:
    """Fill the checkpoint disk until the job exits and reports why. The job is restarted as by a supervisor."""
    before = len(storm.job.said_last)

    def has_said_so() -> bool:
        full.fill()
        return any(_FULL in words for words in storm.job.said_last[before:])

    with Full(storm.disks["checkpoint"]) as full:
        storm.until("the job has exited because its disk is full", has_said_so)
        storm.pass_time(storm.pick(0, 20))
    assert all(_FULL in words for words in storm.job.said_last[before:]), storm.job.said_last[before:]


def _fill_broker(storm: "Storm") -> None:
    """Fill a broker's disk until Kafka exits, then free the space and restart it."""
    broker = storm.cluster.node(1)

    def has_ended() -> bool:
        full.fill()
        return not broker.running

    with Full(storm.disks["broker"]) as full:
        wait_until(has_ended, "the broker has exited because its disk is full", bound_s=HEALED_S)
        assert "is full" in broker.log_tail()
    broker.kill()  # cleans up what is left of the process
    storm.cluster.start()


def _rolling_restart(storm: "Storm") -> None:
    cluster.restart_in_turn(storm.cluster, lambda: storm.pass_time(storm.pick(0, 3)))


def _brokers(storm: "Storm") -> list[int]:
    pids = [node.pid for node in storm.cluster.nodes if node.pid is not None]
    assert len(pids) == len(storm.cluster.nodes), "a broker has exited by itself"
    return pids


def _lineage(storm: "Storm") -> Command:
    assert storm.lineage is not None
    return storm.lineage


FAULTS: dict[str, Fault] = {
    "kill the driver": _kill_driver,
    "kill Java": _kill_java,
    "kill a Python worker": _kill_worker,
    "kill the source": _kill_source,
    "kill a subscriber": _kill_subscriber,
    "kill all subscribers": _kill_subscribers,
    "restart all subscribers": _restart_subscribers,
    "kill the broker": _kill_broker,
    "kill the broker amid a start of the job": _kill_broker_amid_a_start,
    "restart the broker": _restart_broker,
    "stop the driver for a while": _stop_driver,
    "stop Java for a while": _stop_java,
    "stop a Python process of the job for a while": _stop_python,
    "stop the broker for a while": _stop_broker,
    "stop a subscriber for a while": _stop_subscriber,
    "the machine stands still": _stop_machine,
    "the machine stands still without its broker": _stop_machine_without_broker,
    "the publisher's clock jumps": _clock_jump,
    "the job stays down": _job_outage,
    "the job stays down, and a broker is killed": lambda storm: _job_outage(storm, kills_broker=True),
    "add a partition": _add_partition,
    "add a partition beside a standby": _add_partition_beside_standby,
    "add a partition without the job": partial(_without_job, fault=_add_partition),
    "kill everything": _kill_all,
}
OF_CLUSTERS: dict[str, Fault] = {
    "kill all brokers": _kill_brokers,
    "freeze a broker": _freeze_broker,
    "kill a leader": _kill_leader,
    "suspend a leader": _suspend_leader,
    "kill a leader without the job": partial(_without_job, fault=_kill_leader),
    "suspend a leader without the job": partial(_without_job, fault=_suspend_leader),
    "restart the brokers in turn": _rolling_restart,
    "elect the preferred leaders": lambda storm: cluster.elect_preferred(storm.cluster),
    "reassign all partitions": lambda storm: cluster.reassign(storm.cluster),
}
"""Faults that need three brokers."""
OF_LINEAGE: dict[str, Fault] = {
    "kill lineage": _kill_lineage,
    "kill lineage's Java": _kill_lineage_java,
    "stop a process of lineage for a while": _stop_lineage,
}
"""Faults that need the lineage job."""
OF_DISKS: dict[str, Fault] = {
    "fill the disk under the checkpoint": _fill_checkpoint,
    "fill the disk under the broker": _fill_broker,
}
"""Faults that need mounted disks."""
EVERY = FAULTS | OF_CLUSTERS | OF_LINEAGE | OF_DISKS
_WITHOUT_CAUSALITY = {
    "add a partition without the job",
    "the publisher's clock jumps",
    "the machine stands still without its broker",
    "kill all brokers",
    "kill everything",
}


def keeps_causality(name: str, nodes: int) -> bool:
    """Return whether causes must precede their effects during a fault. A lost broker needs a replica to take over."""
    return name not in _WITHOUT_CAUSALITY and (nodes >= 3 or "broker" not in name)
