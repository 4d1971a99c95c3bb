"""`totalorder control-key`: derives or creates the signing key of one subscriber id."""

from typing import Annotated

import typer

from totalorder.cli.options import DEFAULT_DOMAIN, ControlKeyFile, Domain, option
from totalorder.errors import SettingsError


def register(app: typer.Typer) -> None:
    """Add the command."""
    app.command(
        "control-key",
        short_help="Print a signing key for one subscriber id.",
        help="Print a signing key that is valid for one subscriber id only.",
    )(run)


def run(
    id: Annotated[str, typer.Argument(metavar="ID", help="The subscriber's id.")],  # noqa: A002
    domain: Domain = DEFAULT_DOMAIN,
    control_key_file: ControlKeyFile = None,
    new_pair: Annotated[
        str | None,
        option(
            "--new-pair FILE",
            "Create an Ed25519 key pair instead; this does not need the domain's key. Writes the secret key to "
            "this new file, and prints the public key as a line for the job's --control-key-file.",
        ),
    ] = None,
) -> None:
    """Derives the key from the domain's control key, which is the first in the file, or creates a key pair."""
    from totalorder.sequencer.wire.names import DomainTopics, valid_id
    from totalorder.settings.control_keys import read_signatures, write_new_pair

    if not valid_id(id):
        raise SettingsError(f"Invalid subscriber id: {id!r}")
    DomainTopics(domain=domain)
    if new_pair is not None:
        print(write_new_pair(new_pair, id).line)
    elif signatures := read_signatures(control_key_file, domain):
        print(signatures.signer(id).key)
    else:
        raise SettingsError(
            "the option --control-key-file is missing",
            remedy="Give the file with the domain's control key, or create your own key pair with --new-pair FILE",
        )
