"""`Blocking`: a service's calls for code without asyncio."""

from collections.abc import Callable, Coroutine
from functools import partial
from typing import Any


class Blocking:
    """The calls of a Service as plain functions, with the same arguments, results and errors. Any thread may use them.

        balance = ledger.blocking.submit("deposits", Deposit(target="ann", amount=10), id="p1")

    The first call runs `Service.start`, unless this process has already started the service.
    """

    def __init__(self, service: Any) -> None:
        self._service = service

    def submit(
        self,
        topic: str,
        payload: object,
        *,
        id: str | None = None,  # noqa: A002
        key: str | bytes | None = None,
        timeout_s: float = 20.0,
    ) -> Any:
        """Publish an event, and return its handler's result. See `Service.submit`."""
        return self._call(self._service.submit, topic, payload, id=id, key=key, timeout_s=timeout_s)

    def sync(self, timeout_s: float = 20.0) -> None:
        """Wait until the database has every earlier event. See `Service.sync`."""
        self._call(self._service.sync, timeout_s)

    def get[Row](self, model: type[Row], key: object, *, timeout_s: float = 20.0) -> Row | None:
        """Call `sync`, and then read one row. See `Service.get`."""
        row: Row | None = self._call(self._service.get, model, key, timeout_s=timeout_s)
        return row

    def result(self, id: str, *, timeout_s: float = 20.0) -> Any:  # noqa: A002
        """Call `sync`, and then return the result of an earlier `submit`. See `Service.result`."""
        return self._call(self._service.result, id, timeout_s=timeout_s)

    def _call(self, method: Callable[..., Coroutine[Any, Any, Any]], *arguments: Any, **options: Any) -> Any:
        return self._service._background.call(partial(method, *arguments, **options))
