"""MSK IAM with assumed roles, against an imitation of STS on loopback, and the region that Spark's JVMs get."""

import threading
from http.server import BaseHTTPRequestHandler, HTTPServer
from unittest.mock import Mock
from urllib.parse import parse_qs

import pytest

from totalorder.config import make_settings
from totalorder.errors import BrokerUnavailable
from totalorder.jobs.spark import session
from totalorder.kafka.auth import tokens
from totalorder.kafka.auth.logins import MskLogin

pytestmark = pytest.mark.usefixtures("aws")
ROLE = "arn:aws:iam::123456789012:role/shop"
SERVER = "b-1.shop.abc123.c2.kafka.eu-north-1.amazonaws.com:9098"
"""Only its text is used."""
JOB = {"topics": ("a",), "checkpoint_dir": "x", "bootstrap_servers": SERVER}
IAM = {"security.protocol": "SASL_SSL", "sasl.mechanism": "AWS_MSK_IAM"}
RESPONSE = (
    "<{0}Response><{0}Result><Credentials><AccessKeyId>key</AccessKeyId><SecretAccessKey>dummy</SecretAccessKey>"
    "<SessionToken>dummy</SessionToken><Expiration>2999-01-01T00:00:00Z</Expiration></Credentials>"
    f"<AssumedRoleUser><Arn>{ROLE}</Arn></AssumedRoleUser></{{0}}Result></{{0}}Response>"
)


@pytest.fixture
def session_names(aws, monkeypatch):
    """The role session names that STS has received."""
    pytest.importorskip("aws_msk_iam_sasl_signer")
    names = []

    class Sts(BaseHTTPRequestHandler):
        def do_POST(self):
            form = parse_qs(self.rfile.read(int(self.headers["Content-Length"])).decode())
            names.extend(form["RoleSessionName"])
            self.send_response(200)
            self.end_headers()
            self.wfile.write(RESPONSE.format(form["Action"][0]).encode())

    with HTTPServer(("127.0.0.1", 0), Sts) as server:
        threading.Thread(target=server.serve_forever, args=(0.02,), daemon=True).start()
        monkeypatch.setenv("AWS_ENDPOINT_URL", f"http://127.0.0.1:{server.server_port}")
        monkeypatch.setenv("no_proxy", "127.0.0.1")
        yield names
        server.shutdown()


def sign(login):
    tokens._shared.cache_clear()
    try:
        return tokens.source_of(login, [SERVER]).token()
    finally:
        tokens._shared.cache_clear()


def without_static_credentials(monkeypatch):
    monkeypatch.delenv("AWS_ACCESS_KEY_ID")
    monkeypatch.delenv("AWS_SECRET_ACCESS_KEY")


def test_the_role_of_a_service_account_has_a_constant_session_name(session_names, monkeypatch, tmp_path):
    without_static_credentials(monkeypatch)
    (tmp_path / "token").write_text("dummy-token")
    monkeypatch.setenv("AWS_WEB_IDENTITY_TOKEN_FILE", str(tmp_path / "token"))
    monkeypatch.setenv("AWS_ROLE_ARN", ROLE)
    sign(MskLogin())
    sign(MskLogin(session_name="from-jaas"))
    monkeypatch.setenv("AWS_ROLE_SESSION_NAME", "from-variable")
    sign(MskLogin())
    assert session_names == ["totalorder", "from-jaas", "from-variable"]


def test_the_role_of_a_profile_has_a_constant_session_name(session_names, tmp_path):
    role = f"role_arn={ROLE}\ncredential_source=Environment\n"
    (tmp_path / "no-config").write_text(f"[profile shop]\n{role}[profile named]\n{role}role_session_name=own\n")
    sign(MskLogin(profile="shop"))
    sign(MskLogin(profile="named"))
    assert session_names == ["totalorder", "own"]


def test_the_logins_own_role_needs_no_region_in_the_environment(session_names, monkeypatch):
    monkeypatch.delenv("AWS_REGION")
    sign(MskLogin(role_arn=ROLE))
    sign(MskLogin(role_arn=ROLE, session_name="own"))
    assert session_names == ["MSKSASLDefaultSession", "own"]


def test_missing_credentials_are_named(session_names, monkeypatch):
    without_static_credentials(monkeypatch)
    with pytest.raises(BrokerUnavailable, match=r"AWS credentials are not available .*Unable to locate"):
        sign(MskLogin())


def test_the_driver_gets_the_region_of_the_brokers(monkeypatch):
    spark = Mock()
    monkeypatch.setattr(session, "_launched", lambda *_: spark)
    session.start_session(make_settings(**JOB))
    session.start_session(make_settings(**JOB, kafka=IAM))
    spark.sparkContext._jvm.java.lang.System.setProperty.assert_called_once_with("aws.region", "eu-north-1")


def test_executors_get_the_region_of_the_brokers():
    name = "spark.executorEnv.AWS_REGION"
    assert session.static_conf(make_settings(**JOB, master="yarn", kafka=IAM))[name] == "eu-north-1"
    assert name not in session.static_conf(make_settings(**JOB, master="yarn"))
