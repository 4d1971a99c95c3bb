"""Control keys as they are kept: in a file, one a line, which no setting, log or list of processes shows."""

import os
import secrets
from functools import partial
from pathlib import Path

from totalorder.errors import SettingsError
from totalorder.sequencer.wire.key_pairs import KEY_BYTES, PublicKey, SecretKey
from totalorder.sequencer.wire.signing import Signatures

_MOST_BYTES = 1_000_000


def keys_in(text: str) -> tuple[str, ...]:
    """The keys of a file's text; empty lines, and those that begin with #, are none."""
    # Not splitlines(): what a tenant sends as one line must not be two.
    lines = (line.strip() for line in text.split("\n"))
    return tuple(line for line in lines if line and not line.startswith("#"))


def read_keys(path: str, setting: str = "control_key_file") -> tuple[str, ...]:
    """The keys of a file, which `setting` names. SettingsError, which shows no key."""
    try:
        with Path(path).open("rb") as file:
            content = file.read(_MOST_BYTES + 1)
        if len(content) > _MOST_BYTES:
            raise SettingsError(f"{setting} {path} has more than {_MOST_BYTES} bytes")
        keys = keys_in(content.decode("ascii"))
    except OSError as error:
        raise SettingsError(f"{setting} {path} cannot be read: {error.strerror}") from None
    except UnicodeDecodeError:
        raise SettingsError(f"{setting} {path} is not text") from None
    if not keys:
        raise SettingsError(f"{setting} {path} has no key", remedy="Write one a line")
    return keys


def read_signatures(path: str | None, domain: str) -> Signatures | None:
    """What tells signed requests from others; None where the domain takes unsigned ones."""
    if path is None:
        return None
    keys = read_keys(path)
    try:
        return Signatures(keys=keys, domain=domain)
    except SettingsError as error:
        raise SettingsError(f"control_key_file {path}: {error.what}", remedy=error.remedy) from None


def write_new_pair(path: str, id_: str) -> PublicKey:
    """Makes a key pair for an id, and writes it to a new file that its owner alone may read. SettingsError."""
    secret = SecretKey(id=id_, raw=secrets.token_bytes(KEY_BYTES))
    try:
        with open(path, "x", encoding="ascii", opener=partial(os.open, mode=0o600)) as file:
            file.write(f"{secret.line}\n# for the job: {secret.public.line}\n")
    except FileExistsError:
        remedy = "Name a new file; that of a pair has the line for the job in its comment"
        raise SettingsError(f"{path} is there already, and may hold a key", remedy=remedy) from None
    except OSError as error:
        raise SettingsError(f"{path} cannot be written: {error.strerror}") from None
    return secret.public
