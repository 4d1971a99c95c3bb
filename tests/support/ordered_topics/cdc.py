"""Runs `export --cdc` on a `debezium.published` source, and reads its topic."""

import json
from contextlib import closing, contextmanager

from ordered_topics.shop import Running
from totalorder.export.cdc import TRANSACTION
from totalorder.export.loop import Export
from totalorder.export.settings import ExportSettings
from totalorder.kafka.producing.inspector import TopicInspector


def settings_of(source, **given):
    own = {"id": "export", "to": f"{source.name}-out", "domain": source.name, "bootstrap_servers": source.servers}
    return ExportSettings(**own | {"cdc": source.name, "commit_interval_ms": 20} | given)


@contextmanager
def exporting(source, **given):
    running = Running(Export(settings_of(source, **given), given.get("start")))
    try:
        yield running
    finally:
        running.export.stop()
        running.join()


def written(source, topic=None):
    """Return the committed records."""
    with closing(TopicInspector(source.servers, {})) as inspector:
        topic = topic or f"{source.name}-out"
        return list(inspector.read(topic, {0: inspector.settled_ranges(topic, 1)[0]})[0])


def ids(source, topic=None):
    """Return the id of each exported row."""
    rows = (one for one in written(source, topic) if TRANSACTION in dict(one.headers))
    return [json.loads(one.value)["after"]["id"] for one in rows]
