"""The Markdown page of `totalorder bench figures`, which compares its plots with the paper's."""

from collections.abc import Sequence

from totalorder.bench.harness.outcome import Table, markdown

_HEAD = """# The paper's figures

    totalorder bench figures          # 6 minutes; --quick: 3; --out DIR writes the method, tables, plots and data

This benchmark reproduces the evaluation of Baldoni et al. It compares only with numbers stated in the paper's text;
none are read off its curves. The workload is the paper's: 1,000 topics whose popularity follows a power law of shape
0.349 or 0.901, for both subscriptions and events. A "subscription" here is a pair of a subscriber and a topic, and m is
`min_subscriptions`.
"""

_SIZE = """## Timestamp size (figures 7 and 8)

![size](figures-size.png)

**The paper** shows the mean and standard deviation of the entries in a timestamp, which is the size of its topic's
sequencing group, for 10,000 clients. Its leftmost point, 10 topics per client, has 46 and 17 entries. Its axis starts
at "10k", but 10,000 clients with 10 topics make 100,000 subscriptions, so the values are plotted there.

**This benchmark** computes the same from seeded random subscriptions. Every topic counts once and is a member of its
own group, so an unsubscribed topic has size 1. m = 2 is the paper's definition, and m = 1 is totalorder's default.
"Delta" is the mean number of entries that a stamp stores: those that advanced since the topic's previous event. It
excludes keyframes and each topic's first event.

**Differences.** The paper's random draw is unknown. Group sizes are a mean over topics, while deltas are a mean over
events. Most events are on popular topics, where few clocks advance between two events.
"""

_LIVE = """## Latency (figures 9 and 13) and throughput (figures 10 and 14)

![latency](figures-latency.png)

![throughput](figures-throughput.png)

**The paper** measures from a publisher's request for a timestamp to the response. It uses five servers, 1,000 clients
and emulated links of 10 ms and 100 ms. It reports less than 300 ms at up to 10,000 events/s with shape 0.901, and a
peak of more than 4,000 timestamps/s when 5,000 per second are requested.

**This benchmark** measures from the publishing call until a consumer receives the stamp. The real job, one broker, the
publisher and the consumer share one machine, with no emulated links. It uses 1,000 keys on four Kafka partitions,
200-byte events, 1,000 subscribers and m = 1. Each point is one phase at a steady rate, after a warm-up. Throughput is
measured from the first publication to the last stamp, so it includes the final latency.

**Differences.** A totalorder publisher does not wait for its stamp, so this latency affects only subscribers. It comes
from Spark's micro-batches, not from network hops. Workloads that need more hops in the paper only make groups larger.
"""

_BANDWIDTH = """## Share of outgoing bandwidth (figures 11 and 12)

![bandwidth](figures-bandwidth.png)

**The paper** divides the timestamp bytes that a server forwards by all the timestamp bytes that it handles. With shape
0.901, it reports that servers 4 and 5 forward, server 3 forwards almost nothing, and servers 1 and 2 nothing. With
0.349, all but server 1 forward considerably more.

**The upper plots** show what the paper's protocol would forward with our subscriptions. There are 1,000 clients with 10
topics each, spread evenly over five sites, with m = 2 and 200 topic managers per server. Each timestamp passes through
all the managers of its group (§3.4). The values are computed, not measured, and do not depend on the event rate.

The paper does not define "handled", so the plots count a timestamp both once per server and once per topic manager
(TM). It also does not say how popularity differs between sites. Here each site prefers its own server's topics, then
the next server's, wrapping from server 5 to 1. That choice affects which servers forward.

**The lower plots** show totalorder, measured in the same phases as the latency. Its topic managers forward nothing. The
cost is the stamps, shown as their share of all bytes read from the broker when each event and each stamp is read once.
"""


def page(tables: Sequence[Table]) -> str:
    """Return the page. `tables` has timestamp sizes, latency by rate, latency by subscriptions, and bandwidth."""
    size, by_rate, by_subscriptions, by_server = map(markdown, tables)
    return "\n".join([_HEAD, _SIZE, size, _LIVE, by_rate, by_subscriptions, _BANDWIDTH, by_server])
