"""A refused login is final only if it is the process's first with those credentials."""

import secrets

import pytest
from fakes.round_trips import CLIENTS, ID, TOPIC, cluster, failures
from waiting import wait_until

from totalorder.errors import BrokerUnavailable, SettingsError
from totalorder.kafka.factory import transport_of
from totalorder.kafka.transport import Partition

WRONG = "Authentication failed: Invalid username or password"
RATE_LIMIT = "[4b1f]: Too many connects"
OTHER_SESSION = "Cannot change principals during re-authentication from IAM.one: IAM.two"


def login():
    """Returns credentials that this process has not used yet."""
    settings = {"security.protocol": "SASL_PLAINTEXT", "sasl.mechanism": "PLAIN"}
    return settings | {"sasl.username": "job", "sasl.password": secrets.token_hex()}


def test_a_wrong_password_fails_at_the_first_login():
    def scenario(kind):
        with cluster(1) as brokers:
            brokers.refusals = [WRONG] * 10_000
            refused = pytest.raises(SettingsError, match=f"refused the login: .*{WRONG}")
            with refused, CLIENTS[kind](brokers, login()) as use:
                use()

    assert not (failed := failures(scenario, CLIENTS)), failed


def test_a_rate_limit_is_retried_at_the_first_login():
    def scenario(kind):
        with cluster(1) as brokers:
            brokers.refusals = [RATE_LIMIT] * 3
            with CLIENTS[kind](brokers, login()) as use:
                use()
            assert not brokers.refusals

    assert not (failed := failures(scenario, CLIENTS)), failed


def test_a_new_client_retries_credentials_that_have_worked():
    def scenario(kind):
        with cluster(1) as brokers:
            kafka = login()
            for refusals in (0, 3):
                brokers.refusals = [WRONG] * refusals
                with CLIENTS[kind](brokers, kafka) as use:
                    use()
            assert not brokers.refusals

    assert not (failed := failures(scenario, CLIENTS)), failed


@pytest.mark.slow
def test_a_refused_renewal_is_retried():
    def scenario(kind):
        with cluster(1) as brokers:
            brokers.login_lifetime_ms = 1_000
            with CLIENTS[kind](brokers, login()) as use:
                use()
                brokers.refusals = [OTHER_SESSION, WRONG, WRONG]
                wait_until(lambda: use() or not brokers.refusals, "the logins were refused")
                use()

    assert not (failed := failures(scenario, CLIENTS)), failed


@pytest.mark.slow
def test_a_password_that_stays_wrong_ends_with_the_brokers_reason():
    def scenario(kind):
        with cluster(1) as brokers:
            kafka = login()
            with CLIENTS[kind](brokers, kafka) as use:
                use()
            brokers.refusals = [WRONG] * 10_000
            refused = pytest.raises(BrokerUnavailable, match=f"{WRONG}.*credentials were changed")
            with refused, CLIENTS[kind](brokers, kafka, 5) as use:
                use()

    assert not (failed := failures(scenario, CLIENTS)), failed


@pytest.mark.long
def test_a_subscriber_ends_if_only_its_new_connections_are_refused():
    with cluster(2) as brokers:
        brokers.unlisted.add(1)
        transport = transport_of("kafka-python")(brokers.bootstrap_servers, login(), outage_timeout_s=9)
        try:
            transport.read(Partition(TOPIC, 0, str(ID)), 0)
            brokers.add((TOPIC, 0), b"value")
            assert transport.poll(30)
            brokers.refusals = [WRONG] * 10_000
            brokers.revive(1)
            brokers.elect((TOPIC, 0), 1)
            with pytest.raises(BrokerUnavailable, match=WRONG):
                wait_until(lambda: transport.poll(0.1), "the transport gives up")
        finally:
            transport.close()
