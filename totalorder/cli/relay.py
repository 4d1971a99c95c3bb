"""`totalorder relay`."""

import typer


def register(app: typer.Typer) -> None:
    """Add the command group."""
    app.add_typer(typer.Typer(rich_markup_mode=None), name="relay", help="Run and inspect relays.")
