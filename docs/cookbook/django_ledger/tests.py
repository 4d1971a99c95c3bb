from io import StringIO

from django.core.management import call_command
from django.db import connection
from django.test import TransactionTestCase

from django_ledger.models import Account
from totalorder.testing import MemoryDomain


class ApplyPaymentsTest(TransactionTestCase):
    """TestCase would wrap the test in a transaction, in which nothing can commit."""

    def setUp(self):
        self.domain = self.enterContext(MemoryDomain())
        self.domain.create_dead_letter_topic("ledger.parked")
        self.enterContext(self.settings(KAFKA_SERVERS=self.domain.bootstrap_servers, DOMAIN=self.domain.domain))
        self.output = StringIO()

    def tearDown(self):
        with connection.cursor() as cursor:  # Django empties only the tables of its models
            for table in ("totalorder_positions", "totalorder_marks"):
                cursor.execute(f"DROP TABLE IF EXISTS {table}")

    def apply_payments(self):
        call_command("apply_payments", stdout=self.output)

    def test_a_payment_is_applied_once_after_a_crash(self):
        self.domain.publish("deposits", {"id": "p1", "target": "ann", "amount": 10})
        self.domain.run_until_idle(self.apply_payments, crash=True)
        self.domain.publish("transfers", {"id": "p2", "source": "ann", "target": "bob", "amount": 7})
        self.domain.run_until_idle(self.apply_payments)
        assert dict(Account.objects.values_list("name", "balance")) == {"ann": 3, "bob": 7}

    def test_an_overdraft_is_reported(self):
        self.domain.publish("transfers", {"id": "p1", "source": "ann", "target": "bob", "amount": 7})
        self.domain.run_until_idle(self.apply_payments)
        assert self.output.getvalue() == "rejected 'p1'\n"
        assert not Account.objects.exists()
