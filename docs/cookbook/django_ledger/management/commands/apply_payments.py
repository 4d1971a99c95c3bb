import json
from typing import Any

from django.conf import settings
from django.core.management.base import BaseCommand, CommandError
from django.db import transaction

import totalorder as to
from django_ledger.models import Account


def accounts(event: to.TypedEvent[dict[str, Any]]) -> list[str]:
    """Name every row that `apply` reads or writes."""
    return [event.payload[side] for side in ("source", "target") if side in event.payload]


class Command(BaseCommand):
    help = "Applies deposits and transfers to the accounts, until SIGTERM or Ctrl-C."

    def handle(self, *_arguments: object, **_options: object) -> None:
        try:
            with to.Subscriber(
                ["deposits", "transfers"],
                id="django-ledger",
                domain=settings.DOMAIN,
                bootstrap_servers=settings.KAFKA_SERVERS,
                initial="complete",
                live=True,
                positions=to.DjangoPositions(),  # commits with the handler's writes
                deserializer=lambda event: json.loads(event.value),
            ) as subscriber:
                retry = to.Retry(times=8, exclude=(to.PayloadError, KeyError))
                subscriber.run(
                    self.apply, batch_size=100, concurrency=4, keys=accounts, retry=retry, park="ledger.parked"
                )
        except to.Error as error:
            raise CommandError(error) from error

    def apply(self, event: to.TypedEvent[dict[str, Any]], _connection: object) -> None:
        """run() calls this inside transaction.atomic()."""
        payment = event.payload
        if event.topic == "transfers":
            source = Account.objects.filter(name=payment["source"], balance__gte=payment["amount"]).first()
            if source is None:
                transaction.on_commit(lambda: self.stdout.write(f"rejected {payment['id']!r}"))
                return
            source.balance -= payment["amount"]
            source.save()

        target, _ = Account.objects.get_or_create(name=payment["target"])
        target.balance += payment["amount"]
        target.save()
