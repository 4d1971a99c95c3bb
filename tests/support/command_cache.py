"""Builds the command line once per test process.

Typer converts every option of every command before it runs one, which takes longer than most commands do in a test.
A test can still patch whatever a command calls, but not the function that is registered as the command.
"""

import functools
import threading

import typer.main
from typer.core import TyperGroup

from totalorder.cli import app


def install() -> None:
    """Cache the application and its conversion. Call this before the tests import `build_app`."""
    build_app, convert = functools.cache(app.build_app), typer.main.get_group
    convert_once = functools.cache(convert)

    def get_group(application: typer.Typer) -> TyperGroup:
        # A converted command stores the arguments of its current call, so threads must not share it.
        is_shared = application is build_app() and threading.current_thread() is threading.main_thread()
        return convert_once(application) if is_shared else convert(application)

    app.build_app, typer.main.get_group = build_app, get_group
