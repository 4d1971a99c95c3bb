"""The settings of a site's cluster that can lose a seal or slow down a far export."""

import json
from contextlib import closing

import pytest
from harness.thread_sequencer import ThreadSequencer

from totalorder.cli.app import main
from totalorder.kafka.producing.inspector import TopicInspector
from totalorder.local.broker import LocalBroker
from totalorder.sites import brokers

UNCLEAN, SEND_BUFFER = "unclean.leader.election.enable", "socket.send.buffer.bytes"


@pytest.mark.slow
@pytest.mark.broker
def test_a_cluster_with_unclean_elections_and_kafkas_send_buffer(broker, unique_name, tmp_path, capsys):
    def sites(*words):
        with pytest.raises(SystemExit) as end:
            main(["sites", *words, "--federation", str(tmp_path / "sites.toml"), "--timeout", "90"])
        assert not end.value.code
        return capsys.readouterr().out

    near = unique_name("eu")
    with (
        LocalBroker(settings={UNCLEAN: "true", SEND_BUFFER: "102400"}) as far,
        closing(TopicInspector(far.bootstrap_servers, {})) as inspector,
        ThreadSequencer(broker.bootstrap_servers, near, [], partitions=1) as eu,
        ThreadSequencer(far.bootstrap_servers, "us", [], partitions=1) as us,
    ):
        lines = ['name = "bank"']
        for rank, (name, job, cluster) in enumerate([("eu", eu, broker), ("us", us, far)]):
            job.wait_for_slice_log()
            lines += [f"[sites.{name}]", f"rank = {rank}", f'domain = "{job.domain}"']
            lines.append(f'bootstrap_servers = "{cluster.bootstrap_servers}"')
        (tmp_path / "sites.toml").write_text("\n".join(lines))

        sites("join")
        assert inspector.describe("us.sites").configs[UNCLEAN] == "false"

        with pytest.raises(SystemExit):
            main(["parked", "create", "bank.parked", "-b", far.bootstrap_servers])
        assert inspector.describe("bank.parked").configs[UNCLEAN] == "false"
        assert f"Warning: Small send buffer: a broker of site 'us' has {SEND_BUFFER}=102400" in sites("status")
        assert [len(json.loads(line)["warnings"]) for line in sites("status", "--json").splitlines()] == [0, 1]


def test_a_membership_topic_of_an_earlier_release_gets_a_warning():
    (warning,) = brokers.membership_warnings("us.sites", {UNCLEAN: "true", "min.insync.replicas": "2"}, 3, 3)
    assert warning.endswith(f"us.sites can lose a seal when a broker fails. Set {UNCLEAN}=false")


@pytest.mark.parametrize(("sizes", "count"), [([], 0), ([-1], 0), ([8 << 20], 0), ([-1, 102_400, 102_400], 1)])
def test_only_a_small_fixed_send_buffer_gets_a_warning(sizes, count):
    assert len(brokers.send_buffer_warnings("us", sizes)) == count
