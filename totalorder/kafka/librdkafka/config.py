"""Translates Java-style Kafka client settings into the settings of a librdkafka consumer.

The user's table of `kafka.*` settings (see `totalorder.kafka.config`) also applies to librdkafka, which reads events
for the job. No setting is dropped silently: IGNORED lists those that do not apply, and an unknown name is an error.
"""

import difflib
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any

from totalorder.errors import SettingsError
from totalorder.kafka.auth import logins, stores, tokens
from totalorder.kafka.auth.jaas import user_and_password
from totalorder.kafka.config import (
    IGNORED,
    JAVA_ONLY,
    KEEPALIVE,
    TLS_VERSIONS,
    check_tls_versions,
    is_true,
    plain_names,
    refuse_decided,
    server_list,
)
from totalorder.kafka.throttling import THROTTLING

Pairs = dict[str, str]

PROTOCOLS = ("plaintext", "ssl", "sasl_plaintext", "sasl_ssl")
MECHANISMS = ("PLAIN", "SCRAM-SHA-256", "SCRAM-SHA-512", "GSSAPI", logins.OAUTHBEARER, logins.MSK_IAM)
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
    translated: dict[str, Any] = {"throttle_cb": _note_throttling}
    for name in settings:
        refuse_decided(name)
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


def _pairs(name: str, settings: Mapping[str, str]) -> Pairs:
    if name in SPECIAL:
        return SPECIAL[name](settings)
    if name in IGNORED or name in JAVA_ONLY or name in TLS_VERSIONS or name in logins.NAMES or name in stores.NAMES:
        return {}
    if name in REFUSED:
        raise SettingsError(f"kafka.{name} cannot be set: {REFUSED[name]}", remedy="Remove the setting.")
    if name in SAME or name in OTHER_NAMES:
        return {OTHER_NAMES.get(name, name): settings[name]}
    near = difflib.get_close_matches(name, known_names(), n=1)
    raise SettingsError(
        f"Unknown Kafka client setting for reading events: kafka.{name}",
        remedy=f"Did you mean kafka.{near[0]}?" if near else "See the Java client's documentation for names.",
    )


def known_names() -> list[str]:
    """Returns every accepted name, including the ignored ones."""
    return sorted({*SAME, *OTHER_NAMES, *stores.NAMES, *IGNORED, *SPECIAL, *JAVA_ONLY, *TLS_VERSIONS, *logins.NAMES})


def _protocol(settings: Mapping[str, str]) -> Pairs:
    protocol = settings["security.protocol"].lower()
    if protocol not in PROTOCOLS:
        raise SettingsError(
            f"Unsupported value: kafka.security.protocol={settings['security.protocol']!r}",
            remedy=f"Use one of {', '.join(PROTOCOLS).upper()}.",
        )
    return {"security.protocol": protocol}


def _mechanism(name: str) -> Callable[[Mapping[str, str]], Pairs]:
    def translate(settings: Mapping[str, str]) -> Pairs:
        if settings[name] not in MECHANISMS:
            raise SettingsError(
                f"Unsupported SASL mechanism for librdkafka: kafka.{name}={settings[name]!r}",
                remedy=f"Use one of {', '.join(MECHANISMS)}.",
            )
        return {"sasl.mechanism": logins.OAUTHBEARER if logins.uses_tokens(settings) else settings[name]}

    return translate


def _jaas(settings: Mapping[str, str]) -> Pairs:
    if logins.uses_tokens(settings):
        return {}
    user, password = user_and_password(settings["sasl.jaas.config"])
    return {"sasl.username": user, "sasl.password": password}


def _host_check(settings: Mapping[str, str]) -> Pairs:
    algorithm = settings["ssl.endpoint.identification.algorithm"].lower()
    if algorithm not in ("https", "", "none"):
        raise SettingsError(
            f"Unsupported value: kafka.ssl.endpoint.identification.algorithm={algorithm!r}",
            remedy="Use https, or leave it empty.",
        )
    return {"ssl.endpoint.identification.algorithm": algorithm or "none"}


def _checks_host(settings: Mapping[str, str]) -> Pairs:
    return {"ssl.endpoint.identification.algorithm": "https" if is_true("ssl.check.hostname", settings) else "none"}


def _timeout(settings: Mapping[str, str]) -> Pairs:
    value = settings["request.timeout.ms"]
    if not value.isdecimal():
        raise SettingsError(f"kafka.request.timeout.ms={value!r} is not a whole number", remedy="Correct the value.")
    return {"socket.timeout.ms": str(min(int(value), _MAX_TIMEOUT_MS))}


def _buffer(direction: str) -> Callable[[Mapping[str, str]], Pairs]:
    """Translates a socket buffer size. The system default is -1 in Java and 0 in librdkafka."""

    def translate(settings: Mapping[str, str]) -> Pairs:
        value = settings[f"{direction}.buffer.bytes"]
        return {f"socket.{direction}.buffer.bytes": "0" if value == "-1" else value}

    return translate


SPECIAL: Mapping[str, Callable[[Mapping[str, str]], Pairs]] = {
    "receive.buffer.bytes": _buffer("receive"),
    "request.timeout.ms": _timeout,
    "sasl.jaas.config": _jaas,
    "sasl.mechanism": _mechanism("sasl.mechanism"),
    "sasl.mechanisms": _mechanism("sasl.mechanisms"),
    "security.protocol": _protocol,
    "send.buffer.bytes": _buffer("send"),
    "ssl.check.hostname": _checks_host,
    "ssl.endpoint.identification.algorithm": _host_check,
    KEEPALIVE: lambda settings: {KEEPALIVE: str(is_true(KEEPALIVE, settings)).lower()},
}
"""Settings that need more than renaming. Each function takes all settings and returns librdkafka's pairs."""
