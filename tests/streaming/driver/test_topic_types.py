"""Event topics of a vendor's type on which the guarantees do not hold. A real broker reports imitated configs."""

import pytest
from structlog.testing import capture_logs

from totalorder.cli.app import main
from totalorder.config import make_settings
from totalorder.errors import Error
from totalorder.jobs.topics.topic_admin import TopicAdmin
from totalorder.streaming.runner import Sequencer

pytestmark = pytest.mark.broker


@pytest.mark.parametrize(("key", "value"), [("warpstream.topic.type", "lightning"), ("diskless.enable", "true")])
def test_a_new_domain_refuses_the_topic_and_an_existing_one_warns(
    broker, new_topic, unique_name, tmp_path, monkeypatch, capsys, key, value
):
    topic, domain, servers = new_topic("orders"), unique_name("shop"), broker.bootstrap_servers
    real = TopicAdmin._configs
    config = {key: value}

    def imitated(*arguments):
        found = real(*arguments)
        return {name: configs if name.startswith(domain) else configs | config for name, configs in found.items()}

    def check():
        with pytest.raises(SystemExit) as end:
            main(["check", "-d", domain, "-b", servers, "--topics", topic, "--checkpoint-dir", str(tmp_path), "--json"])
        return end.value.code, capsys.readouterr().out.count(problem)

    def start(*topics):
        settings = make_settings(domain=domain, bootstrap_servers=servers, topics=topics, checkpoint_dir=str(tmp_path))
        sequencer = Sequencer(settings)
        with capture_logs() as logs:
            try:
                sequencer._prepare()
            finally:
                sequencer._release()
        return str(logs)

    monkeypatch.setattr(TopicAdmin, "_configs", imitated)
    problem = f"Unsupported topic type: {topic} has {key}={value}"
    assert check() == (1, 1)
    with pytest.raises(Error, match=problem):
        start(topic)

    config[key] = "false"
    assert problem not in start(topic)

    config[key] = value
    later = new_topic("later")
    assert check() == (0, 1)
    assert problem in start(topic, later)
    assert later not in (tmp_path / "domain.json").read_text()
