"""Applies deposits exactly once with Quix Streams. It runs with another Python, so it imports nothing of ours."""

from importlib import import_module
from os import environ
from typing import Annotated, Any

from pydantic import BaseModel, Field

Name = Annotated[str, Field(pattern=r"^[\w-]+$", max_length=64)]


class Deposit(BaseModel):
    id: Name
    target: Name
    amount: int = Field(gt=0, lt=10**9)


def deposit(value: bytes, state: Any) -> None:
    """The state is that of the record's key, which is the target account."""
    payment = Deposit.model_validate_json(value)
    if not state.exists(payment.id):
        state.set(payment.id, "accepted")
        state.set("balance", state.get("balance", 0) + payment.amount)


def main() -> None:
    """Runs until it is killed. The settings come from the environment."""
    application = import_module("quixstreams").Application(
        broker_address=environ["KAFKA_SERVERS"],
        consumer_group=environ["REPLICA"],
        auto_offset_reset="earliest",
        processing_guarantee="exactly-once",
        commit_every=int(environ["BATCH_LIMIT"]),
        commit_interval=1.0,  # The last batch may not be full.
        state_dir=environ["STATE_DIR"],
    )
    topic = application.topic(environ["TOPIC_PREFIX"] + "deposits", value_deserializer="bytes")
    application.dataframe(topic).update(deposit, stateful=True)
    application.run()


if __name__ == "__main__":
    main()
