"""Obtains and renews the tokens of a token login. All clients of a process that use one login share its token."""

import base64
import http.client
import json
import math
import os
import pkgutil
import re
import ssl
import threading
import time
import urllib.error
import urllib.parse
import urllib.request
from collections.abc import Callable, Iterable
from functools import lru_cache, partial
from typing import Any, NamedTuple

from totalorder.errors import BrokerUnavailable, Error, SettingsError
from totalorder.kafka.auth import msk
from totalorder.kafka.auth.logins import CALLBACK, CallbackLogin, Extensions, MskLogin, OidcLogin, TokenLogin

RENEW_SHARE = 0.75
"""The share of its lifetime after which a token is replaced. The clients ask again at 80 % or later."""
RETRY_S = 1.0
"""The minimum interval between requests for a token after one has failed."""
MAX_RESPONSE_BYTES = 1 << 20
_TIMEOUT_S = 10.0
_DEFAULT_LIFETIME_S = 60.0
"""The lifetime that is assumed for a token that does not state one."""
_TRANSIENT_STATUS = (408, 425, 429)
_BEARER = re.compile(r"[A-Za-z0-9._~+/-]+=*")


class Token(NamedTuple):
    """A bearer token, and when it expires in seconds since 1970."""

    value: str
    expires_s: float

    def __repr__(self) -> str:
        return f"Token(expires_s={self.expires_s})"


class TokenSource:
    """Keeps a token until it is due for renewal. It is thread-safe."""

    def __init__(
        self, fetch: Callable[[], Token], extensions: Extensions = (), now: Callable[[], float] = time.time
    ) -> None:
        self.extensions = dict(extensions)
        self._fetch, self._now = fetch, now
        self._lock = threading.Lock()
        self._token: Token | None = None
        self._failure: Error | None = None
        self._fetch_at_s = self._monotonic_at_s = -math.inf
        """When to renew, by both clocks: the wall clock can step back, and the monotonic one stops in a suspend."""

    def token(self) -> Token:
        """Returns a valid token. If a renewal fails, that is the previous token, for as long as it lasts.

        Raises:
            BrokerUnavailable: There is no token now, but a later attempt may succeed.
            SettingsError: The login's credentials or settings are wrong.
        """
        with self._lock:
            if self._now() >= self._fetch_at_s or time.monotonic() >= self._monotonic_at_s:
                self._renew()
                self._monotonic_at_s = time.monotonic() + self._fetch_at_s - self._now()
            if self._token is None or (self._failure is not None and self._now() >= self._token.expires_s):
                assert self._failure is not None
                raise type(self._failure)(self._failure.what, remedy=self._failure.remedy)
            return self._token

    def _renew(self) -> None:
        try:
            token = self._fetch()
            if not _BEARER.fullmatch(token.value):
                raise SettingsError(
                    "Invalid token: it is empty or has characters that a bearer token cannot have",
                    remedy="Supply the token alone, without the word Bearer",
                )
            now_s = self._now()
            if not now_s < token.expires_s < math.inf:
                raise _unavailable("the new token has already expired", "Check this machine's clock")
        except Error as error:
            self._failure, self._fetch_at_s = error, self._now() + RETRY_S
        else:
            self._token, self._failure = token, None
            self._fetch_at_s = now_s + RENEW_SHARE * (token.expires_s - now_s)


def source_of(login: TokenLogin, servers: Iterable[str]) -> TokenSource:
    """Returns this process's source of tokens for a login. `servers` are the bootstrap servers, as `host:port`.

    Raises:
        SettingsError: The callback cannot be imported, or the AWS region is unknown.
        EnvironmentProblem: The signer for MSK IAM is not installed.
    """
    region = msk.region_of(servers) if isinstance(login, MskLogin) else ""
    try:
        hash(login)
    except TypeError:  # The callback is an object that cannot be hashed.
        return _shared.__wrapped__(login, region, 0)
    return _shared(login, region, os.getpid())  # A forked process must not use a lock that its parent held.


@lru_cache(maxsize=64)
def _shared(login: TokenLogin, region: str, _pid: int) -> TokenSource:
    if isinstance(login, MskLogin):
        return TokenSource(partial(_from_aws, msk.signer(login, region)))
    if isinstance(login, CallbackLogin):
        return TokenSource(partial(_from_callback, _function(login.callback)), login.extensions)
    return TokenSource(partial(_from_endpoint, login), login.extensions)


def _unavailable(reason: str, remedy: str) -> BrokerUnavailable:
    return BrokerUnavailable(f"Cannot obtain a token for Kafka: {reason}", remedy=remedy)


def _expiry(value: str) -> float:
    """Returns the `exp` claim of a JWT, or the end of the default lifetime for any other token."""
    try:
        return float(json.loads(base64.urlsafe_b64decode(value.split(".")[1] + "=="))["exp"])
    except ValueError, LookupError, TypeError, OverflowError, RecursionError:
        return time.time() + _DEFAULT_LIFETIME_S


# --- OIDC client credentials ------------------------------------------------------------------------------------------


class _NoRedirects(urllib.request.HTTPRedirectHandler):
    """Turns a redirect into an error, because following it would send the secret to another address."""

    def redirect_request(self, *_: object, **__: object) -> None:
        """See HTTPRedirectHandler."""


def _from_endpoint(login: OidcLogin) -> Token:
    try:
        context = ssl.create_default_context(cafile=login.ca_file)
    except OSError as error:
        raise SettingsError(
            f"Cannot read the token endpoint's trust store: {login.ca_file} ({error})", remedy="Give a PEM file"
        ) from None
    opener = urllib.request.build_opener(_NoRedirects, urllib.request.HTTPSHandler(context=context))
    asked_s, again = time.time(), "Check that the token endpoint runs and can be reached"
    try:
        with opener.open(_request(login), timeout=_TIMEOUT_S) as response:
            content = _json_object(response.read(MAX_RESPONSE_BYTES))
    except urllib.error.HTTPError as error:
        with error:
            reason = f"{login.url} returned HTTP {error.code}{_oauth_error(error)}"
        if error.code >= 500 or error.code in _TRANSIENT_STATUS:
            raise _unavailable(reason, again) from None
        raise SettingsError(
            f"Token request was refused: {reason}", remedy="Correct the client id, the secret, the scope or the URL"
        ) from None
    except (OSError, http.client.HTTPException) as error:
        cause = getattr(error, "reason", error)
        if isinstance(cause, ssl.SSLCertVerificationError):
            raise SettingsError(
                f"TLS with the token endpoint {login.url} failed: {cause.verify_message}",
                remedy="Set kafka.https.ca.location to a PEM file with its certificate authority",
            ) from None
        raise _unavailable(f"{login.url} did not respond ({cause})", again) from None
    value, lifetime = content.get("access_token"), str(content.get("expires_in"))
    if not isinstance(value, str):
        raise _unavailable(f"the response of {login.url} has no access_token", "Check the URL of the token endpoint")
    # The lifetime is preferred to the JWT's claim because it does not depend on this machine's clock.
    return Token(value, asked_s + float(lifetime) if lifetime.isdecimal() else _expiry(value))


def _request(login: OidcLogin) -> urllib.request.Request:
    names = (login.client_id, login.client_secret)
    basic = ":".join(map(urllib.parse.quote_plus, names) if login.url_encodes else names)
    form = {"grant_type": "client_credentials"} | ({"scope": login.scope} if login.scope else {})
    headers = {"Authorization": f"Basic {base64.b64encode(basic.encode()).decode()}", "Accept": "application/json"}
    body = urllib.parse.urlencode(form).encode()
    return urllib.request.Request(login.url, body, headers)  # noqa: S310 (the scheme is http or https)


def _json_object(body: bytes) -> dict[str, Any]:
    try:
        content = json.loads(body)
    except ValueError, RecursionError:
        return {}
    return content if isinstance(content, dict) else {}


def _oauth_error(response: urllib.error.HTTPError) -> str:
    """Returns the standard error fields of a response as a suffix. Other content could repeat the secret."""
    try:
        content = _json_object(response.read(MAX_RESPONSE_BYTES))
    except OSError, http.client.HTTPException:
        return ""
    text = ": ".join(content[key] for key in ("error", "error_description") if isinstance(content.get(key), str))
    return f" ({text[:300]!r})" if text else ""


# --- a callback -------------------------------------------------------------------------------------------------------


def _function(callback: str | Callable[[], Any]) -> Callable[[], Any]:
    if not isinstance(callback, str):
        return callback
    remedy = "Name a function without arguments, in a module that every Python process of the program can import"
    try:
        found: object = pkgutil.resolve_name(callback)
    except Exception as error:
        raise SettingsError(f"Cannot import kafka.{CALLBACK}={callback}: {error}", remedy=remedy) from error
    if not callable(found):
        raise SettingsError(f"Invalid value: kafka.{CALLBACK}={callback} is not a function", remedy=remedy)
    return found


def _from_callback(function: Callable[[], Any]) -> Token:
    try:
        result = function()
    except Exception as error:
        raise _unavailable(f"the callback raised {type(error).__name__}: {error}", "Check the callback") from error
    match result:
        case str():
            return Token(result.strip(), _expiry(result))
        case (str() as value, int() | float() as expires_s):
            # No time in seconds is this large, and some libraries return milliseconds.
            return Token(value.strip(), expires_s / 1000 if expires_s > 1e11 else expires_s)
    raise SettingsError(
        f"Invalid token: kafka.{CALLBACK} returned a {type(result).__name__}",
        remedy="Return the token as text, or a pair of the token and its expiry in seconds since 1970",
    )


# --- Amazon MSK IAM ---------------------------------------------------------------------------------------------------


def _from_aws(sign: Callable[[], tuple[str, int]]) -> Token:
    try:
        value, expires_ms = sign()
    except Exception as error:  # A credentials service may be unreachable for a moment, so every failure is retried.
        reason = f"AWS credentials are not available ({type(error).__name__}: {error})"
        raise _unavailable(reason, "Check the AWS credentials") from error
    return Token(value, expires_ms / 1000)
