"""Translates Java-style Kafka client settings into the settings of a librdkafka consumer.

The user's table of `kafka.*` settings also applies to librdkafka, and `totalorder.kafka.config` parses it for both.
No setting is dropped silently: IGNORED lists those that do not apply, and an unknown name is an error.
"""

from collections.abc import Callable, Mapping
from functools import partial
from typing import Any

from totalorder.errors import SettingsError
from totalorder.kafka.auth import logins, stores, tokens
from totalorder.kafka.config import (
    IGNORED,
    KEEPALIVE,
    MAX_IDLE,
    MAX_IDLE_MS,
    arguments_of,
    check_tls_versions,
    is_true,
    plain_names,
    server_list,
)
from totalorder.kafka.throttling import THROTTLING

_MAX_TIMEOUT_MS = 300_000
"""librdkafka refuses a longer socket.timeout.ms."""

SAME = frozenset(
    {
        "check.crcs",
        "client.dns.lookup",
        "client.id",
        "client.rack",
        "connections.max.idle.ms",
        "fetch.max.bytes",
        "fetch.message.max.bytes",
        "fetch.min.bytes",
        "fetch.queue.backoff.ms",
        "fetch.wait.max.ms",
        "max.partition.fetch.bytes",
        "metadata.max.age.ms",
        "receive.message.max.bytes",
        "reconnect.backoff.max.ms",
        "reconnect.backoff.ms",
        "retry.backoff.ms",
        "sasl.kerberos.service.name",
        "sasl.password",
        "sasl.username",
        "socket.receive.buffer.bytes",
        "socket.send.buffer.bytes",
        "ssl.cipher.suites",
    }
)
"""Settings that have the same name and values in both clients."""
OTHER_NAMES = {
    "fetch.max.wait.ms": "fetch.wait.max.ms",
    "sasl.plain.password": "sasl.password",
    "sasl.plain.username": "sasl.username",
    "ssl.ciphers": "ssl.cipher.suites",
}
"""Settings that have another name in librdkafka but the same values."""
_CONVERTED: Mapping[str, tuple[str, Callable[[Any], str]]] = {
    "request_timeout_ms": ("socket.timeout.ms", lambda ms: str(min(ms, _MAX_TIMEOUT_MS))),
    "sasl_mechanism": ("sasl.mechanism", str),
    "sasl_plain_password": ("sasl.password", str),
    "sasl_plain_username": ("sasl.username", str),
    "security_protocol": ("security.protocol", str.lower),
    "ssl_check_hostname": ("ssl.endpoint.identification.algorithm", lambda checks: "https" if checks else "none"),
    # The system's default buffer size is -1 in Java and 0 in librdkafka.
    "receive_buffer_bytes": ("socket.receive.buffer.bytes", lambda size: str(0 if size == -1 else size)),
    "send_buffer_bytes": ("socket.send.buffer.bytes", lambda size: str(0 if size == -1 else size)),
}
"""For settings that need more than renaming: librdkafka's name and value for each of kafka-python's arguments."""
REFUSED = {
    "proxy.url": "librdkafka does not support proxies",
    "sasl.kerberos.domain.name": "librdkafka always uses the broker's host name",
}
"""Settings that librdkafka does not support and that cannot safely be ignored."""


def consumer_settings(bootstrap_servers: str, kafka: Mapping[str, str]) -> dict[str, Any]:
    """Returns the librdkafka settings that correspond to `kafka`. Values are text, except for callbacks.

    `kafka` uses Java or librdkafka names, with or without the `kafka.` prefix. Raises SettingsError for an unknown name
    (with a suggestion), a setting that totalorder controls, or one that librdkafka does not support. With a token
    login, it obtains the first token and raises the errors of `TokenSource.token`.
    """
    settings = plain_names(kafka)
    check_tls_versions(settings)
    translated: dict[str, Any] = {"throttle_cb": _note_throttling, MAX_IDLE: str(MAX_IDLE_MS)}
    for name in settings:
        translated |= _pairs(name, settings)
    translated |= stores.pem_settings(settings)
    servers = server_list(bootstrap_servers)
    if (login := logins.token_login(settings)) is not None:
        source = tokens.source_of(login, servers)
        source.token()  # Without a token, confluent-kafka's constructors would wait and then report no cause.
        translated["oauth_cb"] = partial(_token, source)
    return translated | {"bootstrap.servers": ",".join(servers)}


def _note_throttling(event: Any) -> None:
    THROTTLING.note(event.throttle_time)


def _token(source: tokens.TokenSource, _config: object) -> tuple[str, float, str, dict[str, str]]:
    """Returns a token, its expiry, a principal name and the SASL extensions."""
    token = source.token()
    return token.value, token.expires_s, "totalorder", source.extensions


def _pairs(name: str, settings: Mapping[str, str]) -> dict[str, str]:
    if name in IGNORED:
        return {}
    if name in REFUSED:
        raise SettingsError(f"kafka.{name} cannot be set: {REFUSED[name]}", remedy="Remove the setting.")
    if name in SAME or name in OTHER_NAMES:
        return {OTHER_NAMES.get(name, name): settings[name]}
    if name == KEEPALIVE:
        return {name: str(is_true(name, settings)).lower()}
    converted = ((_CONVERTED[argument], value) for argument, value in arguments_of(name, settings).items())
    return {other: convert(value) for (other, convert), value in converted}
