"""Fetches and formats the status of a relay."""

import asyncio
import ssl
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import aiohttp

from totalorder.common.text import padded
from totalorder.errors import Error, SettingsError
from totalorder.relay.client.stream import GATEWAY_ERRORS, endpoint, explain_response, printable
from totalorder.relay.core.errors import AccessDenied, RelayUnavailable

_TIMEOUT_S = 10
_SUMMARY = {"status", "lag_s", "idle_s", "position", "clients", "replays", "history_bytes", "history_limit_bytes"}


def fetch_status(relay: str, *, token: str | None = None, ca_file: Path | None = None) -> dict[str, Any]:
    """Return the body of `GET /v1/status`."""
    url = "http" + endpoint(relay, "/v1/status").removeprefix("ws")
    if token is not None and not (token.isascii() and token.isprintable()):
        raise SettingsError("Invalid token: it is not one line of ASCII text")
    try:
        tls = ssl.create_default_context(cafile=ca_file)
    except OSError as error:
        raise SettingsError(f"Cannot load the certificate authority {ca_file}: {error.strerror}") from None

    async def fetch() -> tuple[int, Any]:
        headers = {} if token is None else {"Authorization": f"Bearer {token}"}
        async with (
            aiohttp.ClientSession(timeout=aiohttp.ClientTimeout(total=_TIMEOUT_S)) as http,
            http.get(url, headers=headers, ssl=tls, allow_redirects=False) as response,
        ):
            if response.status in GATEWAY_ERRORS:
                problem, remedy = explain_response(response.status, response.headers)
                raise RelayUnavailable(f"No relay is available at {relay}: {problem}", remedy=remedy)
            return response.status, await response.json()

    try:
        code, body = asyncio.run(fetch())
    except aiohttp.ContentTypeError, ValueError:
        code, body = 0, None
    except (aiohttp.ClientError, OSError) as error:
        raise RelayUnavailable(
            f"No relay is available at {relay}: {str(error) or 'no response'}",
            remedy="Check the address, and that `totalorder relay` is running",
        ) from None
    if code in (401, 403) and isinstance(body, dict):
        raise AccessDenied(printable(str(body.get("message"))), remedy="Use --token with `relay token --status`")
    if not isinstance(body, dict) or not body.keys() >= {*_SUMMARY, "trees"}:
        raise Error(f"The server at {relay} is not a relay", remedy="Check the address")
    return body


def status_lines(status: dict[str, Any]) -> Iterator[str]:
    """Yield the status as text: a summary, a table of the trees and, in a mesh, a table of the peers."""
    clients = status["clients"]
    summary = {
        "status": status["status"] + (f" by {status['lag_s']} s" if status["status"] == "lagging" else ""),
        "position": f"{status['position']}, last advanced {status['idle_s']} s ago",
        "clients": f"{clients['connected']} connected, {clients['behind']} catching up from memory, "
        f"{clients['replaying']} from a replay",
        "replays": f"{status['replays']} running",
        "history": f"{status['history_bytes'] / 2**20:.1f} of {status['history_limit_bytes'] / 2**20:g} MiB",
    }
    mesh = status.get("mesh", {})
    summary |= {"filter": status.get("where"), "id": mesh.get("id"), "peer port": mesh.get("address")}
    for name, value in [*summary.items(), *(("problem", problem) for problem in mesh.get("problems", ()))]:
        if value is not None:
            yield f"{name:<10} {value}"
    yield from _table([{"tree": name, **tree} for name, tree in status["trees"].items()])
    yield from _table([{"peer": peer["id"], **peer, "id": None} for peer in mesh.get("peers", ())])


def _table(records: list[dict[str, Any]]) -> Iterator[str]:
    columns = list(dict.fromkeys(name for record in records for name, value in record.items() if value is not None))
    rows = [columns, *([_cell(record.get(name)) for name in columns] for record in records)]
    if records:
        yield ""
        yield from padded(rows)


def _cell(value: object) -> str:
    if isinstance(value, bool):
        return "yes" if value else "no"
    if isinstance(value, list):
        return ", ".join(map(_cell, value)) or "-"
    return "-" if value is None else str(value)
