"""Reads a token login from the Kafka settings, under the Java client's names or librdkafka's."""

import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Any
from urllib.parse import urlsplit

from totalorder.common.user_input import expand_locations
from totalorder.errors import SettingsError
from totalorder.kafka.auth.jaas import module_and_options, unshaded

OAUTHBEARER, MSK_IAM = "OAUTHBEARER", "AWS_MSK_IAM"
CALLBACK = "sasl.oauthbearer.token.callback"
"""The only setting whose value may be a function instead of text."""
ENDPOINT = "sasl.oauthbearer.token.endpoint.url"
JAAS = "sasl.jaas.config"
LOGIN_HANDLER, CLIENT_HANDLER = "sasl.login.callback.handler.class", "sasl.client.callback.handler.class"
URL_ENCODE = "sasl.oauthbearer.header.urlencode"
OAUTH_MODULE = "org.apache.kafka.common.security.oauthbearer.OAuthBearerLoginModule"
OIDC_HANDLER = "org.apache.kafka.common.security.oauthbearer.OAuthBearerLoginCallbackHandler"
MSK_HANDLER = "software.amazon.msk.auth.iam.IAMOAuthBearerLoginCallbackHandler"

_EXTENSIONS, _METHOD, _CA = "sasl.oauthbearer.extensions", "sasl.oauthbearer.method", "https.ca.location"
_JAAS_OPTIONS = {
    "sasl.oauthbearer.client.id": "clientId",
    "sasl.oauthbearer.client.secret": "clientSecret",
    "sasl.oauthbearer.scope": "scope",
    "sasl.oauthbearer.client.credentials.client.id": "clientId",
    "sasl.oauthbearer.client.credentials.client.secret": "clientSecret",
    _CA: "ssl.truststore.location",
}
"""Settings of librdkafka and of Kafka 4.1 that earlier Java clients take as options of the JAAS line."""
NOT_FOR_JAVA = frozenset({*_JAAS_OPTIONS, _EXTENSIONS, _METHOD})
NAMES = frozenset({*NOT_FOR_JAVA, CALLBACK, ENDPOINT, LOGIN_HANDLER, CLIENT_HANDLER, URL_ENCODE})
"""The settings that apply only to token logins."""
_EXTENSION = "extension_"
_OIDC_OPTIONS = {"clientId", "clientSecret", "scope", "ssl.truststore.location", "ssl.truststore.type"}
_MSK_OPTIONS = {"awsProfileName", "awsRoleArn", "awsRoleSessionName"}
_MSK_JAVA_OPTIONS = {"awsDebugCreds", "awsStsRegion", "awsMaxRetries", "awsMaxBackOffTimeMs"}
"""Options that do not change who logs in, and that the Python signer does not have."""
_FUNCTION = re.compile(r"[\w.]+:[\w.]+")

Extensions = tuple[tuple[str, str], ...]


@dataclass(frozen=True, kw_only=True)
class OidcLogin:
    """The OAuth 2.0 client credentials grant. `ca_file` holds the certificates that the endpoint is checked against."""

    url: str
    client_id: str
    client_secret: str = field(repr=False)
    scope: str = ""
    url_encodes: bool = False
    ca_file: str | None = None
    extensions: Extensions = ()


@dataclass(frozen=True, kw_only=True)
class CallbackLogin:
    """Tokens from the application's function, which is given itself or as `module:function`."""

    callback: str | Callable[[], Any]
    extensions: Extensions = ()


@dataclass(frozen=True, kw_only=True)
class MskLogin:
    """Amazon MSK IAM, with the default AWS credentials, a named profile or an assumed role."""

    profile: str | None = None
    role_arn: str | None = None
    session_name: str | None = None


TokenLogin = OidcLogin | CallbackLogin | MskLogin


def mechanism_of(settings: Mapping[str, str]) -> str | None:
    """Returns the SASL mechanism under either of its names."""
    return settings.get("sasl.mechanism", settings.get("sasl.mechanisms"))


def uses_tokens(settings: Mapping[str, str]) -> bool:
    """Returns whether the SASL mechanism logs in with a token."""
    return mechanism_of(settings) in (OAUTHBEARER, MSK_IAM)


def token_login(settings: Mapping[str, str]) -> TokenLogin | None:
    """Returns the token login, or None for another mechanism. Raises SettingsError if it is incomplete or ambiguous."""
    if not uses_tokens(settings):
        if stray := sorted(NAMES.intersection(settings) - {LOGIN_HANDLER, CLIENT_HANDLER}):
            raise SettingsError(
                f"Conflicting settings: kafka.{stray[0]} is set, but kafka.sasl.mechanism is not {OAUTHBEARER}",
                remedy="Change the mechanism, or remove the setting.",
            )
        if stray := sorted(NAMES.intersection(settings)):
            raise _java_only(stray[0], settings)
        return None
    options, handler = jaas_options(settings), unshaded(settings.get(LOGIN_HANDLER, ""))
    extensions = tuple(
        (name.removeprefix(_EXTENSION), value) for name, value in options.items() if name.startswith(_EXTENSION)
    )
    is_msk = mechanism_of(settings) == MSK_IAM or handler == MSK_HANDLER
    if is_msk + (CALLBACK in settings) + (ENDPOINT in settings and (CALLBACK not in settings or not handler)) > 1:
        raise SettingsError(
            "Conflicting settings: there is more than one source of tokens",
            remedy=f"Use only one of kafka.{ENDPOINT}, kafka.{CALLBACK} and MSK IAM.",
        )
    if is_msk:
        _refuse_others(options, _MSK_OPTIONS | _MSK_JAVA_OPTIONS)
        return MskLogin(
            profile=options.get("awsProfileName"),
            role_arn=options.get("awsRoleArn"),
            session_name=options.get("awsRoleSessionName"),
        )
    if CALLBACK in settings:
        return CallbackLogin(callback=_callback(settings[CALLBACK]), extensions=extensions)
    if handler and not re.fullmatch(r"org\.apache\.kafka\..*\.OAuthBearerLoginCallbackHandler", handler):
        raise _java_only(LOGIN_HANDLER, settings)
    return _oidc(settings, options, extensions)


def jaas_options(settings: Mapping[str, str]) -> dict[str, str]:
    """Returns the options of a token login's JAAS line, including those that are given as settings of their own."""
    options: dict[str, str] = {}
    if JAAS in settings:
        module, options = module_and_options(settings[JAAS])
        if module not in ("OAuthBearerLoginModule", "IAMLoginModule"):
            raise SettingsError(
                f"Conflicting settings: kafka.{JAAS} does not name a token login module, but "
                f"kafka.sasl.mechanism={mechanism_of(settings)}",
                remedy=f"Begin it with {OAUTH_MODULE}, or with IAMLoginModule for {MSK_IAM}.",
            )
    options |= {option: settings[name] for name, option in _JAAS_OPTIONS.items() if name in settings}
    if _CA in settings:
        options["ssl.truststore.type"] = "PEM"
    for pair in filter(str.strip, settings.get(_EXTENSIONS, "").split(",")):
        name, sign, value = (part.strip() for part in pair.partition("="))
        if not sign or not name.isalpha():
            raise SettingsError(
                f"Invalid value: kafka.{_EXTENSIONS} has {pair!r}", remedy="Write it like name=value,other=value."
            )
        options[_EXTENSION + name] = value
    return expand_locations(options)


def _oidc(settings: Mapping[str, str], options: Mapping[str, str], extensions: Extensions) -> OidcLogin:
    if ENDPOINT not in settings:
        raise SettingsError(
            f"No source of tokens: kafka.sasl.mechanism={OAUTHBEARER} needs one",
            remedy=f"Set kafka.{ENDPOINT} with a client id and secret, or kafka.{CALLBACK}. For Amazon MSK, use "
            f"kafka.sasl.mechanism={MSK_IAM}.",
        )
    if not _is_web_address(settings[ENDPOINT]):
        raise SettingsError(
            f"Unsupported value: kafka.{ENDPOINT} is not an http or https URL without a password",
            remedy=f"Correct it. To read tokens from a file, use kafka.{CALLBACK}.",
        )
    if not options.get("clientId") or not options.get("clientSecret"):
        raise SettingsError(
            f"Incomplete login: kafka.{ENDPOINT} needs a client id and a secret",
            remedy=f"Give clientId and clientSecret in kafka.{JAAS}, or kafka.sasl.oauthbearer.client.id and "
            "kafka.sasl.oauthbearer.client.secret.",
        )
    _refuse_others(options, _OIDC_OPTIONS | {_EXTENSION + name for name, _ in extensions})
    ca_file = options.get("ssl.truststore.location")
    if ca_file is not None and options.get("ssl.truststore.type", "").upper() != "PEM":
        raise SettingsError(
            f"Unsupported store type: the trust store in kafka.{JAAS} is not PEM, the only type that Python reads",
            remedy='Export it as PEM (keytool -exportcert -rfc) and add ssl.truststore.type="PEM".',
        )
    return OidcLogin(
        url=settings[ENDPOINT],
        client_id=options["clientId"],
        client_secret=options["clientSecret"],
        scope=options.get("scope", ""),
        url_encodes=settings.get(URL_ENCODE, "false").lower() == "true",
        ca_file=ca_file,
        extensions=extensions,
    )


def _is_web_address(url: str) -> bool:
    try:
        parts = urlsplit(url)
        is_plain = url.isascii() and url.isprintable() and " " not in url and parts.username is None
        return is_plain and parts.scheme in ("http", "https") and bool(parts.hostname) and parts.port != 0
    except ValueError:
        return False


def _callback(value: str | Callable[[], Any]) -> str | Callable[[], Any]:
    if isinstance(value, str) and not _FUNCTION.fullmatch(value):
        raise SettingsError(
            f"Invalid value: kafka.{CALLBACK} is not a function", remedy="Write it like package.module:function."
        )
    return value


def _refuse_others(options: Mapping[str, str], known: set[str]) -> None:
    """Refuses options that only the Java client would apply, because the clients could log in as different users."""
    if others := sorted(options.keys() - known):
        raise SettingsError(
            f"Unsupported option in kafka.{JAAS}: {others[0]}",
            remedy=f"Remove it, or obtain the tokens with kafka.{CALLBACK}.",
        )


def _java_only(name: str, settings: Mapping[str, str]) -> SettingsError:
    return SettingsError(
        f"Python's Kafka clients cannot run a Java class: kafka.{name}={settings[name]}",
        remedy=f"With {OAUTHBEARER}, also set kafka.{CALLBACK} to a Python function that returns the same tokens.",
    )
