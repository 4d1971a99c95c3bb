"""`totalorder control-key`: the key that signs for one subscriber id."""

from typing import Annotated

import typer

from totalorder.cli.options import DEFAULT_DOMAIN, ControlKeyFile, Domain
from totalorder.errors import SettingsError


def register(app: typer.Typer) -> None:
    """Add the command."""
    app.command("control-key", help="Print the key that signs for one subscriber id, and no other.")(run)


def run(
    id: Annotated[str, typer.Argument(metavar="ID", help="The subscriber's id.")],  # noqa: A002
    domain: Domain = DEFAULT_DOMAIN,
    control_key_file: ControlKeyFile = None,
    new_pair: Annotated[
        str | None,
        typer.Option(
            "--new-pair",
            metavar="FILE",
            help="Make an Ed25519 key pair instead, without the domain's key: write the secret key to this new file, "
            "and print the public one, a line for the job's file of keys.",
        ),
    ] = None,
) -> None:
    """Derives it from the domain's control key, the first of the file; or makes a pair."""
    from totalorder.control_keys import read_signatures, write_new_pair
    from totalorder.sequencer.wire.names import DomainTopics, valid_id

    if not valid_id(id):
        raise SettingsError(f"{id!r} cannot be a subscriber's id")
    DomainTopics(domain=domain)
    if new_pair is not None:
        print(write_new_pair(new_pair, id).line)
    elif signatures := read_signatures(control_key_file, domain):
        print(signatures.signer(id).key)
    else:
        raise SettingsError(
            "the option --control-key-file is missing: the domain's control key is in it",
            remedy="Who does not have that makes keys of their own by --new-pair FILE",
        )
