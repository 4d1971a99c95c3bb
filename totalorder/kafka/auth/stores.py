"""Reads trusted certificates and the client's key from any supported form, and gives each client a form that it reads.

The forms are PEM files, PEM text in a setting, and PKCS12 stores. Converted keys stay in memory, and no error quotes a
key or a password.
"""

import os
import re
import ssl
import tempfile
import textwrap
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING

from totalorder.errors import EnvironmentProblem, SettingsError

if TYPE_CHECKING:
    from cryptography.hazmat.primitives.asymmetric.types import PrivateKeyTypes
    from cryptography.x509 import Certificate

CA_FILE, CERTIFICATE_FILE, KEY_FILE = "ssl.ca.location", "ssl.certificate.location", "ssl.key.location"
CA, CERTIFICATE, KEY = "ssl.ca.pem", "ssl.certificate.pem", "ssl.key.pem"
CRL_FILE, PASSWORD = "ssl.crl.location", "ssl.key.password"

FILES = {
    "ssl.cafile": CA_FILE,
    "ssl.certfile": CERTIFICATE_FILE,
    "ssl.crlfile": CRL_FILE,
    "ssl.keyfile": KEY_FILE,
    **{name: name for name in (CA_FILE, CERTIFICATE_FILE, CRL_FILE, KEY_FILE)},
}
"""Settings that name a PEM file, with librdkafka's name for each."""
TEXTS = {
    "ssl.keystore.certificate.chain": CERTIFICATE,
    "ssl.keystore.key": KEY,
    "ssl.truststore.certificates": CA,
    **{name: name for name in (CA, CERTIFICATE, KEY)},
}
"""Settings that hold PEM text, with librdkafka's name for each."""
SOURCES = frozenset({*FILES, *TEXTS, "ssl.keystore.location", "ssl.truststore.location"})
"""The settings that supply a certificate or a key."""
NAMES = SOURCES | {PASSWORD, "ssl.password"} | {
    f"ssl.{store}.{part}" for store in ("keystore", "truststore") for part in ("password", "type")
}  # fmt: skip

_ENDINGS = {".pem": "PEM", ".crt": "PEM", ".cer": "PEM", ".p12": "PKCS12", ".pfx": "PKCS12"}
_BLOCK = re.compile(r"-----BEGIN ([A-Z0-9 ]+)-----(.*?)-----END \1-----", re.DOTALL)
_HEADER = re.compile(r"(?:Proc-Type|DEK-Info): \S+")
_ENCRYPTED = re.compile(r"-----BEGIN ENCRYPTED|Proc-Type: 4,ENCRYPTED")
_REDACTED = "secret\n"
"""Spark hides a value with this word in its logs, plans and event log. PEM readers skip text before the first block."""


def pem_settings(settings: Mapping[str, str]) -> dict[str, str]:
    """Returns the certificates and the key as PEM files or PEM text, under librdkafka's names. Raises SettingsError."""
    found = _trust_store(settings) | _key_store(settings)
    found |= {other: _file(name, settings) for name, other in FILES.items() if name in settings}
    found |= {other: _text(name, settings) for name, other in TEXTS.items() if settings.get(name)}
    for file, text in ((CA_FILE, CA), (CERTIFICATE_FILE, CERTIFICATE), (KEY_FILE, KEY)):
        if file in found and text in found:
            raise SettingsError(
                f"Conflicting settings: {found[file]} and another kafka.ssl.* setting both supply {text}",
                remedy="Remove one of them.",
            )
    if password := _key_password(settings):
        found[PASSWORD] = password
    elif _ENCRYPTED.search(_key_text(found)):  # OpenSSL would wait for the password on the terminal.
        raise SettingsError("The client key is encrypted, but it has no password", remedy=f"Set kafka.{PASSWORD}.")
    return found


def _key_password(settings: Mapping[str, str]) -> str | None:
    return settings.get(PASSWORD) or settings.get("ssl.password") or settings.get("ssl.keystore.password")


def _trust_store(settings: Mapping[str, str]) -> dict[str, str]:
    kind, name = _kind("truststore", settings), "ssl.truststore.location"
    if name not in settings:
        return {}
    if kind == "PEM":
        return {CA_FILE: _file(name, settings)}
    return {CA: _pkcs12("truststore", settings, settings.get("ssl.truststore.password"))[1]}


def _key_store(settings: Mapping[str, str]) -> dict[str, str]:
    kind, name = _kind("keystore", settings), "ssl.keystore.location"
    if name not in settings:
        return {}
    if kind == "PEM":
        return dict.fromkeys((CERTIFICATE_FILE, KEY_FILE), _file(name, settings))
    key, chain = _pkcs12("keystore", settings, settings.get("ssl.keystore.password") or _key_password(settings))
    if key is None:
        raise SettingsError(f"Key store has no private key: {settings[name]}", remedy=f"Correct kafka.{name}.")
    return {CERTIFICATE: chain, KEY: key}


def _kind(store: str, settings: Mapping[str, str]) -> str:
    """Returns the store's stated type, or infers it from the file extension."""
    stated, location = settings.get(f"ssl.{store}.type"), settings.get(f"ssl.{store}.location", ".pem")
    kind = stated.upper() if stated else _ENDINGS.get(location[location.rfind(".") :].lower())
    if kind not in ("PEM", "PKCS12"):
        given = f"type={stated!r} is not" if stated else f"location={location} is not marked as"
        raise SettingsError(
            f"Unsupported store type: kafka.ssl.{store}.{given} PEM or PKCS12",
            remedy=f"Set kafka.ssl.{store}.type. Convert JKS with keytool -importkeystore -deststoretype PKCS12.",
        )
    return kind


def _file(name: str, settings: Mapping[str, str]) -> str:
    if not os.path.isfile(settings[name]):
        if "-----BEGIN" in settings[name]:
            raise SettingsError(
                f"Invalid value: kafka.{name} holds PEM text instead of a path",
                remedy="For text, use kafka.ssl.keystore.key, kafka.ssl.keystore.certificate.chain and "
                "kafka.ssl.truststore.certificates.",
            )
        raise SettingsError(f"File not found: {settings[name]} (for kafka.{name})", remedy="Correct its path.")
    return settings[name]


def _read(path: str) -> bytes:
    try:
        return Path(path).read_bytes()
    except OSError as error:
        raise SettingsError(f"Cannot read {path}: {error.strerror}", remedy="Correct its permissions.") from None


def _text(name: str, settings: Mapping[str, str]) -> str:
    if text := _blocks(settings[name], "PRIVATE KEY" if TEXTS[name] == KEY else "CERTIFICATE"):
        return text
    raise SettingsError(
        f"Invalid value: kafka.{name} has no {'key' if TEXTS[name] == KEY else 'certificate'} in PEM format",
        remedy="Give the text from -----BEGIN to the end of the -----END line.",
    )


def _blocks(text: str, kind: str) -> str:
    """Returns the PEM blocks of one kind, and restores the line breaks that a properties file removes."""
    lines: list[str] = []
    for label, body in _BLOCK.findall(text.replace("\\n", "\n")):
        if label.endswith(kind):
            headers, content = _HEADER.findall(body), "".join(_HEADER.sub("", body).split())
            lines += [f"-----BEGIN {label}-----", *headers, *[""] * bool(headers), *textwrap.wrap(content, 64)]
            lines.append(f"-----END {label}-----")
    return "".join(f"{line}\n" for line in lines)


def _key_text(pem: Mapping[str, str]) -> str:
    """Returns the text that holds the key. Without a key setting, the key is in the certificate's file."""
    path = pem.get(KEY_FILE) or pem.get(CERTIFICATE_FILE)
    return pem.get(KEY) or (_read(path).decode("latin-1") if path else "")


def _client(pem: Mapping[str, str]) -> tuple[str, str] | None:
    """Returns the client's key and certificates as PEM text, or None if the settings have neither."""
    if not pem.keys() & {KEY, KEY_FILE, CERTIFICATE, CERTIFICATE_FILE}:
        return None
    chain = _read(pem[CERTIFICATE_FILE]).decode("latin-1") if CERTIFICATE_FILE in pem else pem.get(CERTIFICATE, "")
    key, chain = _blocks(_key_text(pem), "PRIVATE KEY"), _blocks(chain, "CERTIFICATE")
    if not key or not chain:
        raise SettingsError(
            f"Incomplete client certificate: there is no {'certificate' if key else 'private key'} in PEM format",
            remedy=f"Put both in kafka.ssl.keystore.location, or use kafka.{CERTIFICATE_FILE} and kafka.{KEY_FILE}.",
        )
    return key, chain


def _pkcs12(store: str, settings: Mapping[str, str], password: str | None) -> tuple[str | None, str]:
    """Returns a store's key, if it has one, and its certificates, as PEM text."""
    path = _file(f"ssl.{store}.location", settings)
    try:
        from cryptography.hazmat.primitives.serialization.pkcs12 import load_key_and_certificates
    except ImportError as error:
        raise EnvironmentProblem(
            f"Reading the PKCS12 store {path} needs the package cryptography, which is not installed",
            remedy="pip install cryptography",
        ) from error
    try:
        key, own, others = load_key_and_certificates(_read(path), password.encode() if password else None)
    except ValueError:
        raise SettingsError(
            f"Cannot open {path}: the password is wrong, or the file is not a PKCS12 store",
            remedy=f"Correct kafka.ssl.{store}.password or kafka.ssl.{store}.type.",
        ) from None
    if own is None and not others:
        raise SettingsError(f"Store has no certificate: {path}", remedy=f"Correct kafka.ssl.{store}.location.")
    return None if key is None else _pkcs8(key), _pem([own, *others] if own else others)


def _pkcs8(key: "PrivateKeyTypes") -> str:
    from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

    return key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()).decode()


def _pem(certificates: list["Certificate"]) -> str:
    from cryptography.hazmat.primitives.serialization import Encoding

    return "".join(certificate.public_bytes(Encoding.PEM).decode() for certificate in certificates)


# --- kafka-python -----------------------------------------------------------------------------------------------------


def python_arguments(pem: Mapping[str, str], *, check_hostname: bool) -> dict[str, object]:
    """Translates the result of `pem_settings` into kafka-python's arguments. Raises SettingsError.

    Files are passed by name where possible, because kafka-python then reads a renewed file for each new connection.
    """
    by_name = {CA_FILE: "ssl_cafile", CERTIFICATE_FILE: "ssl_certfile", KEY_FILE: "ssl_keyfile"}
    by_name[PASSWORD] = "ssl_password"
    if pem.keys() <= by_name.keys():  # kafka-python 3.0.13 fails on its own argument for a revocation list.
        return {by_name[name]: value for name, value in pem.items()}
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.minimum_version, context.check_hostname = ssl.TLSVersion.TLSv1_2, check_hostname
    try:
        if CA in pem or CA_FILE in pem:
            context.load_verify_locations(pem.get(CA_FILE), cadata=pem.get(CA))
        else:
            context.load_default_certs()
        if CRL_FILE in pem:
            context.load_verify_locations(pem[CRL_FILE])
            context.verify_flags |= ssl.VERIFY_CRL_CHECK_LEAF
        if client := _client(pem):
            with _private_file("".join(client)) as path:
                context.load_cert_chain(path, password=pem.get(PASSWORD, ""))
    except (OSError, TypeError, ValueError) as error:
        raise SettingsError(
            f"Cannot load the TLS certificates or the client key: {error}",
            remedy=f"Check that they are complete, that the key matches the first certificate, and kafka.{PASSWORD}.",
        ) from None
    return {"ssl_context": context}


@contextmanager
def _private_file(text: str) -> Iterator[str]:
    """Yields a path that only this user can read, because `ssl` loads keys only from files. It avoids the disk."""
    if hasattr(os, "memfd_create"):
        with open(os.memfd_create("key"), "wb", buffering=0) as memory:
            memory.write(text.encode())
            yield f"/proc/self/fd/{memory.fileno()}"
    else:
        with tempfile.NamedTemporaryFile(buffering=0) as file:
            file.write(text.encode())
            yield file.name


# --- Java -------------------------------------------------------------------------------------------------------------


def java_stores(settings: Mapping[str, str]) -> dict[str, str]:
    """Returns the Java client's settings for the certificates and the key. Raises SettingsError.

    Java reads a PEM key only as PKCS#8, fails on OpenSSL's encryption of it, and requires the chain in order. A file
    that meets these conditions is passed by name, so that its key is not sent to the executors.
    """
    pem, java = pem_settings(settings), dict[str, str]()
    for name, other in ((CA_FILE, "ssl.truststore.location"), (CA, "ssl.truststore.certificates")):
        if name in pem:
            java |= {"ssl.truststore.type": "PEM", other: pem[name]}
    if (client := _client(pem)) is None:
        return java
    key, chain = _for_java(*client, pem.get(PASSWORD))
    java["ssl.keystore.type"], path = "PEM", pem.get(CERTIFICATE_FILE)
    is_one_file = path is not None and KEY not in pem and pem.get(KEY_FILE, path) == path
    if path and is_one_file and client[0].startswith("-----BEGIN PRIVATE KEY") and chain == client[1]:
        return java | {"ssl.keystore.location": path}
    return java | {"ssl.keystore.key": _REDACTED + key, "ssl.keystore.certificate.chain": chain}


def _for_java(key_text: str, chain_text: str, password: str | None) -> tuple[str, str]:
    """Returns the key as unencrypted PKCS#8, and its certificate followed by the issuers in order."""
    from cryptography.exceptions import UnsupportedAlgorithm
    from cryptography.hazmat.primitives.asymmetric import dsa, ec, rsa
    from cryptography.hazmat.primitives.serialization import load_pem_private_key
    from cryptography.x509 import load_pem_x509_certificates

    try:
        secret = password.encode() if password and _ENCRYPTED.search(key_text) else None
        key = load_pem_private_key(key_text.encode(), secret)
        first, *others = load_pem_x509_certificates(chain_text.encode())
    except ValueError, UnsupportedAlgorithm:
        raise SettingsError(
            "Cannot load the client key or its certificate: one is damaged, or the password is wrong",
            remedy=f"Check them and kafka.{PASSWORD}.",
        ) from None
    is_usual = isinstance(key, rsa.RSAPrivateKey | ec.EllipticCurvePrivateKey)
    if not is_usual and not isinstance(key, dsa.DSAPrivateKey):  # cryptography warns at each use of that name.
        raise SettingsError(
            f"Spark's Kafka client cannot use the client key: it is an {type(key).__name__}",
            remedy="Use an RSA or ECDSA key.",
        )
    chain = [first]
    while issuers := [other for other in others if other.subject == chain[-1].issuer and other not in chain]:
        chain.append(issuers[0])
    return _pkcs8(key), _pem(chain)
