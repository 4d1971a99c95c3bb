"""A function whose body never runs does not count as having handled anything."""

import asyncio
import functools

import pytest

import totalorder as to
from totalorder.testing import MemoryDomain, check_handler, make_event


async def coroutine(*_):
    pass


def generator(*_):
    yield


async def async_generator(*_):
    yield


def returning(function):
    return lambda *arguments: function(*arguments)


def discarding(function):
    @functools.wraps(function)
    def wrapper(*arguments):
        function(*arguments)

    return wrapper


def returning_async(function):
    async def wrapper(*arguments):
        return function(*arguments)

    return wrapper


def discarding_partial(function):
    return functools.partial(discarding(function))


LAZY = [coroutine, generator, async_generator]


@pytest.fixture
def domain():
    with MemoryDomain() as domain:
        domain.publish("orders", "apple")
        yield domain


def settings(domain):
    where = {"domain": domain.domain, "bootstrap_servers": domain.bootstrap_servers}
    return {"topics": ["orders"], "id": "shop", "live": True, "initial": "earliest", **where}


def run(domain, handler, *, is_async=False, options=None, **more):
    def serve():
        with to.Subscriber(**settings(domain), **more) as subscriber:
            subscriber.run(handler, **options or {})

    async def serve_async():
        async with to.AsyncSubscriber(**settings(domain), **more) as subscriber:
            await subscriber.run(handler, **options or {})

    domain.run_until_idle(serve_async if is_async else serve)


def pending(domain):
    events = []
    run(domain, events.append)
    return [event.value for event in events]


@pytest.mark.parametrize("function", LAZY)
@pytest.mark.parametrize("decorator", [returning, discarding, discarding_partial])
@pytest.mark.parametrize("options", [{}, {"concurrency": 2}])
def test_a_subscriber_leaves_the_event(domain, function, decorator, options):
    with pytest.raises(to.SettingsError, match="the handler"):
        run(domain, decorator(function), options=options)
    assert pending(domain) == [b"apple"]


@pytest.mark.parametrize("function", LAZY)
@pytest.mark.parametrize("options", [{}, {"concurrency": 2}])
def test_an_async_subscriber_leaves_the_event(domain, function, options):
    with pytest.raises(to.SettingsError, match="the handler"):
        run(domain, returning_async(function), is_async=True, options=options)
    assert pending(domain) == [b"apple"]


def test_a_decorator_that_runs_the_coroutine_can_be_called_from_a_plain_function(domain):
    seen = []

    async def note(event):
        seen.append(event.value)

    blocking = functools.wraps(note)(lambda event: asyncio.run(note(event)))
    with pytest.raises(to.SettingsError, match="call it from a plain function"):
        run(domain, blocking)
    run(domain, lambda event: blocking(event))
    assert seen == [b"apple"]


@pytest.mark.parametrize("function", LAZY)
@pytest.mark.parametrize("decorator", [returning, discarding])
def test_a_callback_is_refused(domain, function, decorator):
    with pytest.raises(to.SettingsError, match="never"):
        run(domain, print, on_granted=decorator(function))


def test_an_async_deserializer_is_refused(domain):
    with pytest.raises(to.SettingsError, match="deserializer"):
        run(domain, print, deserializer=functools.wraps(coroutine)(returning(coroutine)))


def check(handler):
    check_handler(handler, [make_event("orders")], store=to.SqlitePositions, state=bool, seeds=[0], hash_seeds=())


@pytest.mark.parametrize("handler", [discarding(generator), returning(generator), returning_async(coroutine)])
def test_check_handler_refuses_it(handler):
    with pytest.raises(to.SettingsError, match="the handler"):
        check(handler)


def test_check_handler_awaits_a_decorated_coroutine_function():
    seen = []

    async def note(event, connection):
        seen.append(event.topic)

    check(functools.wraps(note)(returning(note)))
    assert set(seen) == {"orders"}
