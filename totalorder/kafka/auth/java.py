"""Rewrites login settings for Spark's Java Kafka client, and explains that client's login and permission errors."""

import re
from collections.abc import Mapping

from totalorder.errors import EnvironmentProblem, Error, SettingsError
from totalorder.kafka.auth import logins
from totalorder.kafka.auth.jaas import jaas_line, module_of, unshaded
from totalorder.kafka.auth.logins import CALLBACK, CLIENT_HANDLER, ENDPOINT, JAAS, LOGIN_HANDLER

_PLAIN_MODULE = "org.apache.kafka.common.security.plain.PlainLoginModule"
_SCRAM_MODULE = "org.apache.kafka.common.security.scram.ScramLoginModule"
_IAM_MODULE = "software.amazon.msk.auth.iam.IAMLoginModule"
_IAM_HANDLER = "software.amazon.msk.auth.iam.IAMClientCallbackHandler"
_MSK_JAR = "software.amazon.msk:aws-msk-iam-auth:2.4.0"


def java_settings(given: Mapping[str, str]) -> dict[str, str]:
    """Returns equivalent settings that the Java client understands. The Python clients understand them too.

    The Java client would ignore librdkafka's names and connect without them. `given` has no `kafka.` prefixes.

    Raises:
        SettingsError: The login is incomplete, or the Java client cannot use it.
    """
    settings = dict(given)
    login = logins.token_login(given)
    if "sasl.mechanisms" in settings:
        settings.setdefault("sasl.mechanism", settings.pop("sasl.mechanisms"))
    if (authority := _taken(settings, "ssl.ca.location", "ssl.cafile")) is not None:
        settings |= {"ssl.truststore.location": authority, "ssl.truststore.type": "PEM"}
    if login is None:
        return _with_password(settings)
    settings = {name: value for name, value in settings.items() if name not in logins.NOT_FOR_JAVA}
    settings |= _token_settings(login, settings)
    settings[JAAS] = jaas_line(settings[JAAS], logins.jaas_options(given))
    if isinstance(login, logins.CallbackLogin) and LOGIN_HANDLER not in settings:
        raise SettingsError(
            f"Spark's Kafka client cannot call a Python function: kafka.{CALLBACK}",
            remedy=f"Use kafka.{ENDPOINT} instead, or also set kafka.{LOGIN_HANDLER} to a Java class that returns the "
            "same tokens.",
        )
    return settings


def _token_settings(login: logins.TokenLogin, settings: Mapping[str, str]) -> dict[str, str]:
    """Returns the mechanism and the classes of a token login. The value for JAAS is only the module's name.

    A shaded class means Databricks, whose classes have other names and may be of another release. The given ones are
    then kept with their mechanism, and the missing ones get the same prefixes.
    """
    mechanism, classes = logins.OAUTHBEARER, {JAAS: logins.OAUTH_MODULE}
    if isinstance(login, logins.MskLogin):
        classes |= dict.fromkeys((LOGIN_HANDLER, CLIENT_HANDLER), logins.MSK_HANDLER)
    elif isinstance(login, logins.OidcLogin):
        classes[LOGIN_HANDLER] = logins.OIDC_HANDLER
    given = {name: module_of(settings.get(name, "")) for name in (JAAS, LOGIN_HANDLER, CLIENT_HANDLER)}
    if shaded := {name: value for name, value in given.items() if value != unshaded(value)}:
        if (mechanism := settings["sasl.mechanism"]) == logins.MSK_IAM:
            classes = {JAAS: _IAM_MODULE, CLIENT_HANDLER: _IAM_HANDLER}
        for name, value in classes.items():
            classes[name] = ("kafkashaded." if value.startswith("org.") else "shadedmskiam.") + value
    return {"sasl.mechanism": mechanism} | classes | shaded


def _with_password(settings: dict[str, str]) -> dict[str, str]:
    user = _taken(settings, "sasl.username", "sasl.plain.username")
    password = _taken(settings, "sasl.password", "sasl.plain.password")
    if user is None and password is None:
        return settings
    if user is None or password is None or JAAS in settings:
        raise SettingsError(
            "Incomplete or repeated login: the user and the password must be given together, and once",
            remedy=f"Give either kafka.{JAAS}, or kafka.sasl.username and kafka.sasl.password.",
        )
    module = _SCRAM_MODULE if settings.get("sasl.mechanism", "").startswith("SCRAM") else _PLAIN_MODULE
    return settings | {JAAS: jaas_line(module, {"username": user, "password": password})}


def _taken(settings: dict[str, str], *names: str) -> str | None:
    """Removes a setting under all its names, and returns its value."""
    values = [settings.pop(name) for name in names if name in settings]
    return values[-1] if values else None


def java_failure(message: str) -> Error | None:
    """Explains a failure of the Java client that settings or permissions caused, or returns None."""
    if found := re.search(r"Invalid value ([\w.$]+) for configuration (sasl[\w.]+): Class .* not be found", message):
        package = _MSK_JAR if found[1] == logins.MSK_HANDLER else "GROUP:ARTIFACT:VERSION"
        return EnvironmentProblem(
            f"Java class not found: {found[1]}, which kafka.{found[2]} needs",
            remedy=f"Add its library to Spark: --spark spark.jars.packages={package}",
        )
    if found := re.search(r"Not authorized to access topics: \[([\w., -]+)\]", message):
        return Error(
            f"Missing permission: Spark's Kafka client may not use topic {found[1]}",
            remedy="The lineage job needs Read on it. `totalorder check` prints the ACLs",
        )
    if found := re.search(r"SaslAuthenticationException: ([^\n]{1,300})", message):
        return SettingsError(f"Kafka refused the login of Spark's client: {found[1]}", remedy=f"Correct kafka.{JAAS}")
    return None
