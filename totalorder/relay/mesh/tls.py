"""Mutual TLS between relays. A relay trusts every certificate that the mesh's authority has signed."""

import ssl
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from totalorder.errors import SettingsError


class TlsContexts(NamedTuple):
    """The contexts for accepting and for opening links."""

    server: ssl.SSLContext
    client: ssl.SSLContext


def load_contexts(cert: Path, key: Path | None, ca: Path) -> TlsContexts:
    """Loads a relay's certificate, and checks that a relay with the same files would accept it.

    Raises:
        SettingsError: A file cannot be read, or the certificate is not valid for both ends of a link.
    """
    contexts = TlsContexts(ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT))
    for context in contexts:
        context.minimum_version = ssl.TLSVersion.TLSv1_3
        context.check_hostname = False  # all relays have equal rights, so it does not matter which one answers
        context.verify_mode = ssl.CERT_REQUIRED
        try:
            context.load_verify_locations(ca)
        except OSError as error:
            raise SettingsError(
                f"Cannot load --peer-ca {ca}: {_file_problem(error)}", remedy="Use a certificate in PEM format"
            ) from None
        try:
            context.load_cert_chain(cert, key, password="")
        except OSError as error:
            files = f"--peer-cert {cert}" + (f" with --peer-key {key}" if key else "")
            raise SettingsError(
                f"Cannot load {files}: {_file_problem(error)}",
                remedy="Use a certificate and its unencrypted private key in PEM format. If the key is in a file of "
                "its own, name that with --peer-key",
            ) from None
    contexts.server.num_tickets = 0
    try:
        _shake_hands(contexts)
    except ssl.SSLError as error:
        raise SettingsError(
            f"The peer certificate {cert} is not valid under {ca}: {describe(error)}",
            remedy="Use an unexpired certificate from this authority that allows both serverAuth and clientAuth",
        ) from None
    return contexts


def describe(error: ssl.SSLError) -> str:
    """Returns the reason for a TLS error without OpenSSL's codes."""
    if isinstance(error, ssl.SSLCertVerificationError):
        return error.verify_message
    return (getattr(error, "reason", None) or "TLS error").lower().replace("_", " ")


def _file_problem(error: OSError) -> str:
    if not isinstance(error, ssl.SSLError):
        return str(error.strerror)
    return describe(error) if error.reason else "no usable certificate and key found"


def _shake_hands(contexts: TlsContexts) -> None:
    to_server, to_client = ssl.MemoryBIO(), ssl.MemoryBIO()
    client = contexts.client.wrap_bio(to_client, to_server)
    server = contexts.server.wrap_bio(to_server, to_client, server_side=True)
    for end in (client, server) * 3:
        with suppress(ssl.SSLWantReadError):
            end.do_handshake()
