"""Event topics of a vendor's type on which the guarantees do not hold. A real broker reports imitated configs."""

import pytest
from structlog.testing import capture_logs

from totalorder.cli.app import main
from totalorder.config import make_settings
from totalorder.jobs.topics.topic_admin import TopicAdmin
from totalorder.streaming.runner import Sequencer

pytestmark = pytest.mark.broker


@pytest.mark.parametrize(
    ("key", "value", "warnings"),
    [("warpstream.topic.type", "lightning", 1), ("diskless.enable", "true", 1), ("diskless.enable", "false", 0)],
)
def test_the_job_and_its_check_warn(
    broker, new_topic, unique_name, tmp_path, monkeypatch, capsys, key, value, warnings
):
    topic, domain, servers = new_topic("orders"), unique_name("shop"), broker.bootstrap_servers
    real = TopicAdmin._configs

    def imitated(*arguments):
        found = real(*arguments)
        return {name: configs | {key: value} if name == topic else configs for name, configs in found.items()}

    monkeypatch.setattr(TopicAdmin, "_configs", imitated)
    warning = f"Unsupported topic type: {topic} has {key}={value}"

    with pytest.raises(SystemExit) as end:
        main(["check", "-d", domain, "-b", servers, "--topics", topic, "--checkpoint-dir", str(tmp_path), "--json"])
    assert (end.value.code, capsys.readouterr().out.count(warning)) == (0, warnings)

    settings = make_settings(domain=domain, bootstrap_servers=servers, topics=(topic,), checkpoint_dir=str(tmp_path))
    with capture_logs() as logs:
        sequencer = Sequencer(settings)
        try:
            sequencer._prepare()
        finally:
            sequencer._release()
    assert sum(warning in log.get("problem", "") for log in logs) == warnings
