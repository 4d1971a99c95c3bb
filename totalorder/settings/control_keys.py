"""Reads and writes control keys. They are kept in a file so that no setting, log or process list shows them."""

import os
import secrets
from functools import partial

from totalorder.common.user_input import read_text, user_path
from totalorder.errors import SettingsError
from totalorder.sequencer.wire.key_pairs import KEY_BYTES, PublicKey, SecretKey
from totalorder.sequencer.wire.signing import Signatures


def keys_in(text: str) -> tuple[str, ...]:
    """Returns the keys in a file's text, one per line. Ignores empty lines and lines that start with #."""
    # splitlines() also splits at other characters, which could turn a line that a tenant sent into two keys.
    lines = (line.removeprefix("\ufeff").strip() for line in text.split("\n"))
    return tuple(line for line in lines if line and not line.startswith("#"))


def read_keys(path: str, setting: str = "control_key_file") -> tuple[str, ...]:
    """Reads the keys in a file. Raises SettingsError, which names `setting` and never shows a key."""
    text = read_text(path, setting)
    for number, line in enumerate(text.split("\n"), start=1):
        if not all(key.isascii() and "\0" not in key for key in keys_in(line)):
            remedy = f"Line {number} must be a key of ASCII characters or start with #. Save the file as UTF-8"
            raise SettingsError(f"{setting} {path} is not text", remedy=remedy)
    keys = keys_in(text)
    if not keys:
        endings = ", and end lines with LF or CRLF, not CR alone" if "\r" in text.replace("\r\n", "") else ""
        raise SettingsError(f"{setting} {path} has no key", remedy=f"Write one key per line{endings}")
    return keys


def read_signatures(path: str | None, domain: str) -> Signatures | None:
    """Returns the signature verifier for a key file, or None if the domain accepts unsigned requests."""
    if path is None:
        return None
    keys = read_keys(path)
    try:
        return Signatures(keys=keys, domain=domain)
    except SettingsError as error:
        raise SettingsError(f"control_key_file {path}: {error.what}", remedy=error.remedy) from None


def write_new_pair(path: str, id_: str) -> PublicKey:
    """Creates a key pair for an id in a new file that only its owner can read. Raises SettingsError."""
    secret = SecretKey(id=id_, raw=secrets.token_bytes(KEY_BYTES))
    try:
        with open(user_path(path), "x", encoding="ascii", opener=partial(os.open, mode=0o600)) as file:
            file.write(f"{secret.line}\n# for the job: {secret.public.line}\n")
    except FileExistsError:
        remedy = "Name a new file. An existing key pair's file has the public key for the job in a comment"
        raise SettingsError(f"{path} already exists and may hold a key", remedy=remedy) from None
    except OSError as error:
        raise SettingsError(f"{path} cannot be written: {error.strerror}") from None
    return secret.public
