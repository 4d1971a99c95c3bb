"""`totalorder cdc`: the commands for change data capture with Debezium."""

import typer

from totalorder.cli.cdc import apply, check, verify


def register(app: typer.Typer) -> None:
    """Add the group."""
    group = typer.Typer(no_args_is_help=True, rich_markup_mode=None)
    group.command("apply", help=apply.HELP)(apply.run)
    group.command("check", help=check.HELP)(check.run)
    group.command("verify", help=verify.HELP)(verify.run)
    app.add_typer(group, name="cdc", help="Replicate a database from Debezium's topics.")
