"""Runs a handler with a Subscriber or an AsyncSubscriber on in-memory Kafka."""

import asyncio
from collections.abc import Callable
from typing import Any

from sim.small_domain import Simulation

from totalorder.errors import Error
from totalorder.subscriber import Event

Handle = Callable[[Any, Any], None]
"""An event handler. It also receives the subscriber, so that it can stop it."""
BOUND_S = 60


class HandlerApi:
    """Runs a handler for the lifetime of one subscriber."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.left: BaseException | None = None
        """The error that the subscriber reports after run() has returned."""

    def run(self, sim: Simulation, handle: Handle, *, settings: dict[str, Any] | None = None, **options: Any) -> None:
        if self.name == "run":
            with sim.subscriber("abc", **settings or {}) as subscriber:
                try:
                    subscriber.run(lambda event: handle(subscriber, event), **options)
                finally:
                    try:
                        subscriber.poll(0)
                    except Error as error:
                        self.left = error
        else:
            asyncio.run(asyncio.wait_for(self._run(sim, handle, settings or {}, options), BOUND_S))

    async def _run(self, sim: Simulation, handle: Handle, settings: dict[str, Any], options: dict[str, Any]) -> None:
        async with sim.async_subscriber("abc", **settings) as subscriber:

            async def handler(event: Event) -> None:
                await asyncio.sleep(0)
                handle(subscriber, event)

            try:
                await subscriber.run(handler, **options)
            finally:
                try:
                    await subscriber.poll(0)
                except Error as error:
                    self.left = error


def sim_with(count: int, **domain: object) -> Simulation:
    sim = Simulation(**domain)
    sim.subscriber("abc").close()
    for at in range(count):
        sim.publish("abc"[at % 3])
    return sim


def rest(sim: Simulation) -> list[Event]:
    """Return the events that the next subscriber of the id receives."""
    events: list[Event] = []
    with sim.subscriber("abc") as subscriber:
        while (event := subscriber.poll(20)) is not None:
            events.append(event)
    return events
