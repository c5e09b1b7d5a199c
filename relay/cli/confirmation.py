"""Makes a destructive command ask before it runs on a terminal."""

from __future__ import annotations

import functools
import sys
from collections.abc import Callable
from typing import Any

import click

from relay.cli.terminal import confirm, is_terminal


def require_confirmation(
    command: click.Command,
    warning: str = "",
    is_dry_run: Callable[[dict[str, Any]], bool] | None = None,
    describe_scope: Callable[[dict[str, Any]], str] | None = None,
) -> None:
    """Make ``command`` ask first, and give it the option ``--yes``. Without a terminal, it runs at once.

    Args:
        warning: What the command is about to do, as a format string that can name the command's parameters. The
            default is the first paragraph of its help.
        is_dry_run: Returns whether the command changes nothing with the given options, and so need not ask.
        describe_scope: Returns a sentence about where the command acts with the given options.
    """
    run = command.callback
    assert run is not None
    summary, _, _ = (command.help or "").partition("\n\n")

    @functools.wraps(run)
    def confirm_and_run(yes: bool, **options: Any) -> None:
        must_ask = not yes and (is_dry_run is None or not is_dry_run(options))
        if must_ask and sys.stdin is not None and sys.stdin.isatty() and is_terminal(err=True):
            path = click.get_current_context().command_path
            action = warning.format_map(options) or summary
            if describe_scope is not None:
                action += f" {describe_scope(options)}"
            if not confirm(f"{path}: {action} This cannot be undone. Continue?"):
                raise click.ClickException("nothing was changed")
        run(**options)

    help_text = "Do not ask for confirmation on a terminal. [RELAY_YES]"
    command.params.insert(0, click.Option(["--yes", "-y"], is_flag=True, envvar="RELAY_YES", help=help_text))
    command.callback = confirm_and_run
