"""The `repr` of a Subscriber, an AsyncSubscriber and a Reader, in every state."""

import asyncio
from contextlib import suppress
from typing import Any

import pytest
from sim.small_domain import Simulation, take

from totalorder.errors import Fenced, SettingsError
from totalorder.subscriber import AsyncSubscriber, Reader, Subscriber


def test_subscriber_repr_shows_identity_and_progress() -> None:
    sim = Simulation()
    subscriber = sim.subscriber("ab", control_key=f"s:{'7a' * 32}")
    assert repr(subscriber) == "<Subscriber 's' of domain 'd', topics a, b: at g 1>"
    sim.publish("a")
    take(subscriber, 1)
    subscriber.pause()
    assert repr(subscriber) == "<Subscriber 's' of domain 'd', topics a, b: at g 2, paused>"
    subscriber.resume()
    subscriber.stop()
    assert repr(subscriber) == "<Subscriber 's' of domain 'd', topics a, b: at g 2, stopped>"
    subscriber.close()
    assert repr(subscriber) == "<Subscriber 's' of domain 'd', topics a, b: at g 2, stopped, closed>"


def test_subscriber_repr_shows_why_it_is_unusable() -> None:
    sim = Simulation()
    ends, old, torn = sim.subscriber("a", "e"), sim.subscriber("a"), sim.subscriber("a", "t")
    ends.unsubscribe(drain=False)
    assert repr(ends).endswith(", finished>")
    sim.subscriber("a")
    with pytest.raises(Fenced):
        old.poll(5)
    assert repr(old).endswith(", ended by Fenced>")

    def interrupt(_: float) -> None:
        raise KeyboardInterrupt

    torn._transport.on_poll = interrupt  # type: ignore[attr-defined]
    with pytest.raises(KeyboardInterrupt):
        torn.poll(5)
    assert repr(torn).endswith(", ended by Interrupted>")
    torn.close()
    assert repr(torn).endswith(", ended by Interrupted, closed>")


def test_async_subscriber_repr_shows_the_same_details() -> None:
    sim = Simulation()

    async def main() -> None:
        subscriber = sim.async_subscriber("ab")
        assert repr(subscriber) == "<AsyncSubscriber: not started>"
        async with subscriber:
            assert repr(subscriber) == "<AsyncSubscriber 's' of domain 'd', topics a, b: at g 1>"
            subscriber.stop()
        assert repr(subscriber) == "<AsyncSubscriber 's' of domain 'd', topics a, b: at g 1, stopped, closed>"

    asyncio.run(main())


def test_reader_repr_shows_what_it_reads() -> None:
    sim = Simulation()
    sim.publish("a")
    sim.tick(0)
    settings: dict[str, Any] = {"domain": "d", "clock": lambda: sim.now, "until": "now"}
    with Reader[Any](["b", "a"], transport=sim.transport(), **settings) as reader:
        assert repr(reader) == "<Reader of domain 'd', topics a, b: at g 0>"
        assert [event.topic for event in reader] == ["a"]
        assert repr(reader) == "<Reader of domain 'd', topics a, b: at g 1, finished>"
        reader.stop()
    assert repr(reader) == "<Reader of domain 'd', topics a, b: at g 1, finished, stopped, closed>"
    with Reader[Any](pattern="[ab]", transport=sim.transport(), **settings) as reader:
        assert repr(reader) == "<Reader of domain 'd', pattern '[ab]': at g 0>"


@pytest.mark.parametrize("kind", [Subscriber, AsyncSubscriber, Reader])
def test_repr_works_on_an_uninitialized_object(kind: Any) -> None:
    """A debugger does this with the objects in a traceback."""
    made: Any = object.__new__(kind)
    assert repr(made).startswith(f"<{kind.__name__}: not ")
    with suppress(SettingsError, TypeError):
        made.__init__([""], domain="d", id="s")
    assert repr(made).startswith(f"<{kind.__name__}: not ")
