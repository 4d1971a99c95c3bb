"""`totalorder edge`."""

import typer


def register(app: typer.Typer) -> None:
    """Add the command group."""
    app.add_typer(typer.Typer(rich_markup_mode=None), name="edge", help="Run and inspect edge groups.")
