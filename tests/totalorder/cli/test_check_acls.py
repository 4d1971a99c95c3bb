"""When `totalorder check` prints the ACLs without being asked to."""

import pytest
from typer.testing import CliRunner

from totalorder.cli.app import build_app
from totalorder.errors import PreflightFailed
from totalorder.jobs.topics.permissions import MissingPermission
from totalorder.streaming.driver import diagnosis


@pytest.mark.parametrize(
    ("error", "has_acls"),
    [(MissingPermission("Topic is hidden"), True), (PreflightFailed("Missing permission"), False)],
)
def test_the_class_of_an_error_decides_and_not_its_text(error, has_acls, monkeypatch, tmp_path):
    def refuse(_settings):
        raise error

    monkeypatch.setattr(diagnosis, "TopicAdmin", refuse)

    result = CliRunner().invoke(build_app(), ["check", "--topics", "orders", "--checkpoint-dir", str(tmp_path)])

    assert result.exit_code == 1
    assert str(error) in result.stdout
    assert ("kafka-acls.sh" in result.stdout) is has_acls
