"""Generates the command-line reference from each command's ``--help``."""

from __future__ import annotations

import copy
from collections.abc import Iterator
from typing import Final

import click

from relay.cli import main
from relay.cli.client import connection
from relay.test.tools.reference.markdown import fenced, join, table

WIDTH: Final = 100
INTRODUCTION: Final = """\
# Command line

Every `relay` command, with its options. `relay COMMAND --help` prints them too, and `python -m relay` is the same as
`relay`. The [connection options](#connection-options), which most commands share, are listed once.
"""
EXIT_CODES: Final = {
    0: "Success.",
    1: "Failure, such as an error response or a damaged file.",
    2: "The command line or the configuration is invalid.",
    3: "Cannot connect.",
    4: "Authentication failed, or permission was denied.",
    5: "Timed out.",
    6: "The outcome of a cluster write is unknown, so it may have taken effect.",
    130: "Interrupted with Ctrl-C.",
}
ALL_OPERATIONS: Final = "relay admin"
"""Its subcommands repeat the other commands and the HTTP API reference, so they are only listed."""
CONNECTION_OPTIONS: Final = click.command("connection")(connection(lambda: None)).params


def page() -> str:
    settings = {**main.cli.context_settings, "terminal_width": WIDTH, "max_content_width": WIDTH}
    root = click.Context(main.cli, info_name="relay", **settings)
    sections = {title: list(section) for title, section in main.SECTIONS.items()}
    sections[main.OTHER] += sorted(main.cli.commands)
    summaries = {name: command.get_short_help_str(WIDTH) for name, command in main.cli.commands.items()}
    summaries.update({name: summary for name, (_, summary) in main.COMMANDS.items()})
    rows = [(f"[`relay {name}`](#relay-{name})", summaries[name]) for names in sections.values() for name in names]
    aliases = ", ".join(f"`{alias}` for `{name}`" for alias, name in main.ALIASES.items())
    blocks = [
        INTRODUCTION,
        table(("Command", "Purpose"), rows),
        f"These aliases are also accepted: {aliases}.",
        "## Exit codes",
        table(("Code", "Meaning"), [(str(code), meaning) for code, meaning in EXIT_CODES.items()]),
        "## Connection options",
        fenced("text", _format_connection_options(root)),
    ]
    for title, names in sections.items():
        blocks.append(f"## {title}")
        for name in names:
            blocks.extend(_command(root, name, "###"))
    return join(*blocks)


def _format_connection_options(context: click.Context) -> str:
    formatter = context.make_formatter()
    formatter.write_dl([option.get_help_record(context) for option in CONNECTION_OPTIONS])
    return formatter.getvalue().rstrip()


def _format_help(context: click.Context) -> str:
    """Return a command's help without ``--help`` and the connection options."""
    command = copy.copy(context.command)
    command.add_help_option = False
    shared = {option.get_help_record(context) for option in CONNECTION_OPTIONS}
    own = [parameter for parameter in command.params if parameter.get_help_record(context) not in shared]
    if len(command.params) - len(own) == len(shared):
        command.params = own
        command.options_metavar = "[OPTIONS] [CONNECTION OPTIONS]"
    return command.get_help(context)


def _command(parent: click.Context, name: str, heading: str) -> Iterator[str]:
    assert isinstance(parent.command, click.Group)
    command = parent.command.get_command(parent, name)
    if command is None or command.hidden:
        return
    context = click.Context(command, parent, name, **command.context_settings)
    yield f"{heading} `{context.command_path}`"
    yield fenced("text", "\n".join(line.rstrip() for line in _format_help(context).splitlines()))
    if isinstance(command, click.Group) and context.command_path != ALL_OPERATIONS:
        for subcommand in command.list_commands(context):
            yield from _command(context, subcommand, "####")
