"""An in-memory domain whose topic `a` is an ordered topic, without an export."""

import json

from live_delivery.domain import LiveSimulation

from totalorder.kafka.transport import Partition
from totalorder.subscriber.api.ordered_records import ADDED, LOST, POSITION, SEQUENCE, SERVICE_MARK, SITE

ORDERED = Partition("a", 0)


def copy_headers(topic, *, site="us", partition=3, own=()):
    """Return the headers of a federation's event in an ordered topic."""
    values = topic.encode(), b"%d" % partition, b"7", b"bank@1", b"1"
    return (*own, (SITE, site.encode()), *zip(ADDED, values, strict=True))


def marker_headers(**given):
    facts = {"v": 1, "kind": "events", "site": "us", "topic": "deposits", "partition": 3}
    text = json.dumps(facts | {"first_offset": 5, "last_offset": 9} | given)
    return (LOST, text.encode()), (POSITION, b"bank@1"), (SEQUENCE, b"1")


class RegionSimulation(LiveSimulation):
    def export(self, *topics, at=ORDERED):
        """Append a copy for each source topic, or a loss marker for None. Return the offset after the last."""
        for topic in topics:
            if topic is None:
                self.kafka.append(at, headers=marker_headers())
            else:
                self.kafka.append(at, value=b"%d" % self.kafka.ends.get(at, 0), headers=copy_headers(topic))
        return self.kafka.ends[at]

    def export_tick(self, *more):
        """Append the copy of a service's record, with further headers."""
        self.kafka.append(ORDERED, value=b"{}", headers=copy_headers("bank-us.services", own=(SERVICE_MARK, *more)))

    def service(self, topics="a", *, live, **settings):
        """Return a subscriber with `export=`."""
        return (self.live if live else self.subscriber)(topics, **{"export": "bank-eu", **settings})
