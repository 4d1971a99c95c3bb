"""`status` and `subscriptions` for the ids of a federation, on a real broker."""

import json
import re
import shlex

import pytest
from operations.domain import CuttingSequencer

import totalorder as to
from totalorder.cli.app import main
from totalorder.monitoring import observer

pytestmark = pytest.mark.broker


@pytest.fixture
def command(capsys):
    def run(*words):
        capsys.readouterr()
        with pytest.raises(SystemExit) as end:
            main(list(words))
        return end.value.code, *capsys.readouterr()

    return run


@pytest.fixture
def jobs(broker, new_topic, unique_name, tmp_path, monkeypatch, command):
    """Two joined sites, which sites.toml in the current directory describes."""
    monkeypatch.setattr(observer, "CONFIRM_S", 0.1)
    monkeypatch.chdir(tmp_path)
    servers, topics = broker.bootstrap_servers, [new_topic("orders")]
    with (
        CuttingSequencer(servers, unique_name("eu"), topics, partitions=1) as eu,
        CuttingSequencer(servers, unique_name("us"), topics, partitions=1) as us,
    ):
        lines = ['name = "shop"']
        for rank, (site, job) in enumerate({"eu": eu, "us": us}.items()):
            job.wait_for_slice_log()
            lines += [f"[sites.{site}]", f"{rank = }", f'domain = "{job.domain}"', f'bootstrap_servers = "{servers}"']
        (tmp_path / "sites.toml").write_text("\n".join(lines))
        assert command("sites", "join", "--federation", "sites.toml", "--timeout", "120")[0] == 0
        yield eu, us


@pytest.mark.parametrize("is_fixed", [pytest.param(False, marks=pytest.mark.long), True])
def test_an_id_is_listed_and_refused_until_the_printed_command_ends_it(jobs, command, is_fixed):
    eu, us = (("-d", job.domain, "-b", job.servers) for job in jobs)

    def listed(site):
        found = json.loads(command("status", *site, "--json")[1])["federation_ids"]
        return [(each["id"], each["home"], each["lag_s"] is not None) for each in found]

    settings = {"federation": "sites.toml", "home": "us", "standby": is_fixed, "start_timeout_s": 120}
    to.Subscriber(jobs[0].event_topics, id="screen", **settings).close()
    assert listed(us) == [("screen", "us", True)]
    assert listed(eu) == ([] if is_fixed else [("screen", "us", True)])

    for site in (eu, us):
        code, _, error = command("subscriptions", "reset", "screen", "--to", "earliest", *site)
        assert code == 1
        assert "Cannot reset 'screen' with this command: it is an id of federation 'shop'" in error
    assert ("Its position is at site 'us'" in command("subscriptions", "end", "screen", *eu)[2]) == is_fixed

    (remedy,) = re.findall(r"`totalorder (.*?)`", command("subscriptions", "end", "screen", *us)[2], re.DOTALL)
    code, _, error = command(*shlex.split(remedy))
    assert code == 0, error
    assert listed(eu) == listed(us) == []
