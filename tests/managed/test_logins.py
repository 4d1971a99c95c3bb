"""Token logins and interrupted logins, with every Python client, against a real broker."""

import time
from contextlib import ExitStack

import pytest
from managed.broker import ROOT, password_login
from managed.clients import CLIENTS
from managed.proxy import AUTHENTICATE, HANDSHAKE, DroppingProxy

from totalorder.errors import BrokerUnavailable, SettingsError
from totalorder.kafka.auth import history, tokens

pytestmark = [pytest.mark.broker, pytest.mark.slow]
CALLBACK = "sasl.oauthbearer.token.callback"
every_client = pytest.mark.parametrize("kind", CLIENTS)


@pytest.fixture(autouse=True)
def _fresh_tokens(provider):
    tokens._shared.cache_clear()
    yield
    provider.lifetime_s, provider.reply = 3600, None


def tls(provider, mechanism="OAUTHBEARER"):
    return {"security.protocol": "SASL_SSL", "ssl.ca.location": str(provider.certificate), "sasl.mechanism": mechanism}


def use_once(kind, *arguments):
    with CLIENTS[kind](*arguments) as use:
        use()


@pytest.mark.long
@every_client
def test_oidc_client_credentials(kind, service, provider, topic):
    use_once(kind, f"SASL_SSL://{service.oidc}", provider.settings(ROOT), topic)


@pytest.mark.long
@every_client
def test_a_token_callback(kind, service, provider, topic):
    use_once(kind, service.oidc, tls(provider) | {CALLBACK: lambda: provider.token(ROOT)}, topic)


@pytest.mark.long
@every_client
def test_a_wrong_client_secret_is_reported_at_once(kind, service, provider, topic):
    with pytest.raises(SettingsError, match=r"Token request was refused: .* HTTP 401 \('invalid_client'\)") as error:
        use_once(kind, service.oidc, provider.settings(ROOT, "not-the-one"), topic)
    assert "not-the-one" not in str(error.value)


@pytest.mark.long
def test_a_token_that_the_broker_refuses(service, provider, topic):
    kafka = tls(provider) | {CALLBACK: lambda: provider.token(ROOT, audience="other")}
    with pytest.raises(SettingsError, match=r"refused the login: .*invalid_token.*audience"):
        use_once("kafka-python", service.oidc, kafka, topic)


@pytest.mark.long
@every_client
def test_an_unavailable_token_endpoint_is_an_outage(kind, service, provider, topic):
    provider.reply = (503, {})
    with pytest.raises(BrokerUnavailable, match=r"Cannot obtain a token for Kafka: .* HTTP 503"):
        use_once(kind, service.oidc, provider.settings(ROOT), topic, 2.0)


@pytest.mark.long
@pytest.mark.timeout(400)
def test_tokens_are_renewed_while_busy_while_idle_and_after_an_outage(service, provider, topic, capfd):
    provider.lifetime_s = 6
    with ExitStack() as stack:
        uses = [stack.enter_context(make(service.oidc, provider.settings(ROOT), topic)) for make in CLIENTS.values()]

        def use_all():
            for use in uses:
                use()

        busy_until = time.monotonic() + 3 * provider.lifetime_s
        while time.monotonic() < busy_until:
            use_all()
            time.sleep(0.5)
        time.sleep(2 * provider.lifetime_s)
        use_all()
        provider.reply = (503, {})
        time.sleep(3 * provider.lifetime_s)
        provider.reply = None
        use_all()
    assert "Traceback" not in capfd.readouterr().err


@pytest.mark.long
@pytest.mark.usefixtures("aws")
def test_msk_iam_with_reauthentication(service, provider, topic, monkeypatch):
    pytest.importorskip("aws_msk_iam_sasl_signer")
    with ExitStack() as stack:
        uses = [
            stack.enter_context(make(service.iam, tls(provider, "AWS_MSK_IAM"), topic)) for make in CLIENTS.values()
        ]
        for _ in range(3):  # The listener ends a login after 3 s.
            for use in uses:
                use()
            time.sleep(2)
    monkeypatch.setenv("AWS_REGION", "us-east-2")
    history._histories.clear()  # As in a new process.
    with pytest.raises(SettingsError, match="refused the login"):
        use_once("raw", service.iam, tls(provider, "AWS_MSK_IAM"), topic)


@pytest.mark.long
@pytest.mark.parametrize("step", [HANDSHAKE, AUTHENTICATE])
@every_client
def test_a_connection_that_drops_during_the_login_is_retried(kind, step, service, topic):
    with DroppingProxy(service.login, step, drops=2) as proxy:
        use_once(kind, proxy.address, password_login(ROOT), topic)
        assert proxy.drops <= 0
