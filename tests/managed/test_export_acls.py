"""An export to another cluster works with exactly the printed ACLs, and names the one that is missing."""

import pytest
from managed.broker import password_login
from ordered_topics.shop import Shop

from totalorder import Error
from totalorder.export.verify import Verdict
from totalorder.jobs.topics.permissions import export_acls

pytestmark = pytest.mark.broker


def test_an_export_to_another_cluster_needs_the_printed_acls(broker, service, unique_name):
    with Shop(broker.bootstrap_servers, unique_name("shop")) as shop:
        # On another cluster, the target may have the name of a source topic.
        target = {"to": shop.orders, "to_bootstrap_servers": service.login, "to_kafka": password_login("user9")}
        topics, transactions = (acl.command("User:user9") for acl in export_acls(shop.orders))
        with pytest.raises(Error, match=f"Grant .*{shop.orders}|{shop.orders}.*Grant"):
            shop.run(**target)
        service.run(topics)
        with pytest.raises(Error, match=f"Missing permission: Write on the transactional id {shop.orders}.position"):
            shop.run(**target)
        service.run(transactions)
        shop.publish(10)
        shop.export(10, **target)
        assert shop.verify(**target) == Verdict(equal=10)
