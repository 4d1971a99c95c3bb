"""The samplers lose their permission on one topic, and the live subscribers of another continue."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager

import pytest
from harness.damaged_shop import Shop
from harness.stepped_job import SteppedJob
from kafka.admin import ACL, ACLFilter, ACLOperation, ACLPermissionType, ResourcePattern, ResourceType
from managed.broker import password_login
from structlog.testing import capture_logs
from typer.testing import CliRunner
from waiting import BOUND_S, wait_until

from totalorder import Subscriber
from totalorder.cli.app import build_app
from totalorder.errors import Error
from totalorder.streaming import standby as standby_module
from totalorder.streaming.standby import StandbySampler

pytestmark = [pytest.mark.broker, pytest.mark.slow]
USER = "user8"
LOGIN = password_login(USER)


@pytest.fixture
def shop(service, unique_name, tmp_path):
    """A domain whose job logs in as USER."""
    shop = Shop(service.bootstrap_servers, unique_name("denied"), tmp_path)
    with SteppedJob(shop.settings) as shop.job:
        pass
    service.allow(USER, ["All"], [shop.orders, shop.payments, *shop.settings.own_topics.own()])
    shop.job.settings = shop.settings.model_copy(update={"bootstrap_servers": service.login, "kafka": LOGIN})
    return shop


@contextmanager
def denied(service, topic):
    rule = f"User:{USER}", "*", ACLOperation.ALL, ACLPermissionType.DENY, ResourcePattern(ResourceType.TOPIC, topic)
    with service.admin() as admin:
        admin.create_acls([ACL(*rule)])
        wait_until(lambda: bool(admin.describe_acls(ACLFilter(*rule))[0]), "the broker has the ACL")
        yield
        admin.delete_acls([ACLFilter(*rule)])


@contextmanager
def standing_by(service, shop):
    standby = StandbySampler(shop.settings.domain, service.login, LOGIN)
    with ThreadPoolExecutor(1) as pool:
        running = pool.submit(standby.run)
        try:
            wait_until(lambda: standby.writer is not None or running.done(), "the standby is ready")
            yield standby
        finally:
            standby.request_stop()
            running.result(BOUND_S)


def with_batches(job, work):
    """Runs the job's batches until `work` has returned, and returns its result."""
    with ThreadPoolExecutor(1) as pool:
        working = pool.submit(work)
        while not working.done():
            job.run_batch()
        return working.result()


@pytest.mark.long
def test_other_topics_continue_and_the_denied_one_returns(service, shop, monkeypatch):
    def subscribe(topic, **where):
        return stack.enter_context(Subscriber([topic], id=topic, live=True, **shop.where | where))

    def passes_an_order():
        shop.publish(shop.orders, 1)
        event = billing.poll(BOUND_S)
        return event is not None and billing.ack(event) is None

    monkeypatch.setattr(standby_module, "_CHECK_S", 0.2)
    with capture_logs() as logs, ExitStack() as stack, ExitStack() as job, ExitStack() as standby:
        job.enter_context(shop.job)
        billing = with_batches(shop.job, lambda: subscribe(shop.orders, bootstrap_servers=service.login, kafka=LOGIN))
        ledger = with_batches(shop.job, lambda: subscribe(shop.payments))
        first = standby.enter_context(standing_by(service, shop))

        with denied(service, shop.payments):
            wait_until(lambda: first.sampler is not None, "the standby samples before the job has exited")
            shop.publish(shop.payments, 1)
            assert passes_an_order()
            with pytest.raises(Error, match="TopicAuthorizationFailed"):
                shop.job.run_batch()
            job.close()
            assert passes_an_order()

            standby.close()
            standby.enter_context(standing_by(service, shop))
            billing.close()
            billing = subscribe(shop.orders, bootstrap_servers=service.login, kafka=LOGIN)
            assert passes_an_order()
            billing.sync(BOUND_S)
            assert ledger.poll(0.2) is None

        assert ledger.poll(BOUND_S).topic == shop.payments
        wait_until(lambda: any(line["event"] == "topic allowed again" for line in logs), "the standby logs it")
        with shop.job:
            shop.job.catch_up()
            wait_until(lambda: billing.poll(0.1) is None and not billing.metrics().unconfirmed, "the confirmation")

    assert shop.order() == "o0 o1 o2 p0"
    reports = [(line["topic"], "Describe" in line["remedy"]) for line in logs if line["event"] == "topic denied"]
    assert reports == [(shop.payments, True)] * 2


def test_a_standby_does_not_start_without_the_control_topic(service, shop):
    with shop.job:
        shop.job.catch_up()
    with denied(service, shop.settings.own_topics.control), pytest.raises(Error, match=r"offsets of topic .*\.control"):
        StandbySampler(shop.settings.domain, service.login, LOGIN).run()


@pytest.mark.long
def test_a_topic_is_retired_without_permission_on_the_slice_log(service, shop):
    def retire(wait_s):
        words = [
            "topics",
            "retire",
            shop.payments,
            "-d",
            shop.settings.domain,
            "-b",
            service.login,
            "--timeout",
            wait_s,
        ]
        return CliRunner().invoke(build_app(), [*words, *(f"--kafka={key}={value}" for key, value in LOGIN.items())])

    shop.job.settings = shop.settings
    with denied(service, shop.settings.own_topics.slices):
        assert "is not running" in str(retire("0").exception)
        with shop.job:
            assert with_batches(shop.job, lambda: retire("60")).output.startswith(f"Retired {shop.payments}")
