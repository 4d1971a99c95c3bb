"""Records which ordered topic has filled a store, so that a recreated one is not applied on top (docs/adr/0095).

For a domain, a recreated topic has new events. An export fills it with copies of the old ones.
"""

from collections.abc import Mapping

from totalorder.subscriber.positions.kafka import KafkaPositions
from totalorder.subscriber.positions.store import Execute, Holder, PositionStore

TABLE = "totalorder_ordered_topics"
_CREATE = """
CREATE TABLE totalorder_ordered_topics (
    domain VARCHAR(200) NOT NULL,
    subscriber VARCHAR(255) NOT NULL,
    topic VARCHAR(249) NOT NULL,
    topic_id VARCHAR(64) NOT NULL,
    PRIMARY KEY (domain, subscriber, topic)
)
"""
_READ = "SELECT topic, topic_id FROM totalorder_ordered_topics WHERE domain = :domain AND subscriber = :id"
_DELETE = "DELETE FROM totalorder_ordered_topics WHERE domain = :domain AND subscriber = :id"
_INSERT = """
INSERT INTO totalorder_ordered_topics (domain, subscriber, topic, topic_id) VALUES (:domain, :id, :topic, :topic_id)
"""
_MOVE_ROW = """
UPDATE totalorder_positions SET domain = :new, place = :place, generation = 1, nonce = 'export'
WHERE domain = :old AND subscriber = :id
"""
_NOT_WRITTEN = f"Nothing is lost. Try again when the database is available, with a login that may create {TABLE}"


def has_row(store: PositionStore, domain: str, id: str) -> bool:  # noqa: A002
    """Return whether the store has a position of the id. It claims nothing."""
    return store._peek(Holder(id=id, domain=domain, generation=0, nonce="")) is not None


def read_ids(store: PositionStore, domain: str, id: str) -> dict[str, str]:  # noqa: A002
    """Return Kafka's id of each topic that a subscriber's position refers to. Earlier releases recorded none."""
    with store._wrapping_errors("be read", "Create a new Subscriber when the store is available; nothing is lost"):
        if isinstance(store, KafkaPositions):
            return store._read_topic_ids()
        if not store._has_table(TABLE):
            return {}
        with store._own(waits=True) as execute:
            rows = execute(_READ, {"domain": domain, "id": id})[1]
    return {row[0]: row[1] for row in rows}


def write_ids(store: PositionStore, domain: str, id: str, topic_ids: Mapping[str, str]) -> None:  # noqa: A002
    """Replace what `read_ids` returns."""
    with store._wrapping_errors("record its ordered topic", _NOT_WRITTEN):
        if isinstance(store, KafkaPositions):
            store._write_topic_ids(topic_ids)
            return
        store._create_table(TABLE, _CREATE)
        with store._own(waits=True) as execute:
            _replace(execute, domain, id, topic_ids)


def move_to_topic(store: PositionStore, id: str, *, old: str, new: str, place: str, ids: Mapping[str, str]) -> None:  # noqa: A002
    """Replace the id's row in the domain `old` by one in `new`, which belongs to an ordered topic.

    The row loses its generation and its witness, which belong to the old domain.
    """
    values = {"old": old, "new": new, "id": id, "place": place}
    with store._wrapping_errors("be moved to the ordered topic", _NOT_WRITTEN):
        store._create_table(TABLE, _CREATE)
        with store._own(waits=True) as execute:
            _replace(execute, old, id, {})
            _replace(execute, new, id, ids)
            execute(_MOVE_ROW, values)


def _replace(execute: Execute, domain: str, id: str, topic_ids: Mapping[str, str]) -> None:  # noqa: A002
    own = {"domain": domain, "id": id}
    execute(_DELETE, own)
    for topic, topic_id in topic_ids.items():
        execute(_INSERT, own | {"topic": topic, "topic_id": topic_id})
