"""Generates the command-line reference from each command's ``--help``."""

from __future__ import annotations

import functools
import inspect
import re
from collections.abc import Iterator
from typing import Final

import click

from relay.admin.schema.catalog import OPERATIONS
from relay.cli import admin, main
from relay.config.types import WHOLE_MAX
from relay.test.tools.reference.markdown import anchor, fenced, join, join_phrases, table

WIDTH: Final = 100
INTRODUCTION: Final = """\
# Command line

`relay --help` lists the everyday commands, and `relay --help-all` all of them. `relay COMMAND --help` prints all
options of one. `python -m relay` is the same as `relay`.
"""
OPERATION_COMMANDS: Final = """\
## Commands for API operations

Most commands that manage a node run an [API operation](http-api.md), usually of the same name, and link to it.
They take the [connection options](#connection-options), and an option for each request field: `over_s` becomes
`--over-s`. Because the connection uses `--user`, `--device` and `--token`, those fields become `--of-user`,
`--of-device`, `--of-token` and so on. `--realm` chooses the
[realm](authentication.md#the-realm-of-a-request) to act in, or all with `'*'`.

Commands that show `[--yes]` ask for confirmation on a terminal, unless you pass `--yes` or `-y`, or set `RELAY_YES`.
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
SHARED_OPTIONS: Final = {
    "Connection": ("nat", ()),
    "Message": ("publish", ("--codec", "--meta")),
}
"""For each set of shared options, a command that has them, and their names. No names means all of its options."""
CONFIRMED_COMMAND: Final = "queue purge"
"""A command with the usual ``--yes``. That of ``relay receive`` has another meaning."""
ESCAPING = r"""On a terminal, control characters and characters that change the direction of text are shown as escapes.
The output of `--json` keeps its value, and raw values that go to a pipe or a file are exact."""

HelpRecord = tuple[str, str]
"""An option's syntax and its description."""


def page() -> str:
    sections = {title: list(section) for title, section in main.SECTIONS.items()}
    sections[main.OTHER] += sorted(main.cli.commands)
    aliases = ", ".join(f"`{alias}` for `{name}`" for alias, name in main.ALIASES.items())
    blocks = [
        INTRODUCTION,
        f"These aliases are also accepted: {aliases}.",
        ESCAPING,
        "## Exit codes",
        table(("Code", "Meaning"), [(str(code), meaning) for code, meaning in EXIT_CODES.items()]),
        OPERATION_COMMANDS,
        "## Shared options",
    ]
    for title, records in _get_shared_options().items():
        blocks.append(f"### {title} options")
        blocks.append(fenced("text", _format_options(records)))
    for title, names in sections.items():
        blocks.append(f"## {title}")
        for name in names:
            blocks.extend(_describe_command(name))
    return join(*blocks)


def _create_context(path: str) -> click.Context:
    """Return the context of a command such as ``queue purge``."""
    context = click.Context(main.cli, info_name="relay", **main.cli.context_settings)
    for name in path.split():
        assert isinstance(context.command, click.Group)
        command = context.command.get_command(context, name)
        assert command is not None
        context = click.Context(command, context, name, **command.context_settings)
    return context


@functools.cache
def _get_shared_options() -> dict[str, list[HelpRecord]]:
    shared = {}
    for title, (path, names) in SHARED_OPTIONS.items():
        options = _get_options(_create_context(path))
        shared[title] = [options[name] for name in names or options]
    return shared


def _get_options(context: click.Context) -> dict[str, HelpRecord]:
    """Return a command's visible options by name."""
    options = {}
    for parameter in context.command.params:
        record = parameter.get_help_record(context)
        if record is not None and isinstance(parameter, click.Option):
            syntax, description = record
            # This bound only keeps numbers exact in JSON.
            description = re.sub(rf"(\d+)<=x<={WHOLE_MAX}", r"x>=\1", description)
            options[parameter.opts[0]] = (syntax.removesuffix(" RANGE"), description)
    return options


def _format_options(records: list[HelpRecord], indent: int = 0) -> str:
    if not records:
        return ""
    formatter = click.HelpFormatter(width=WIDTH)
    formatter.current_indent = indent
    formatter.write_dl(records)
    return formatter.getvalue().rstrip()


def _format_help_text(text: str | None) -> Iterator[str]:
    for paragraph in inspect.cleandoc(text or "").split("\n\n"):
        if paragraph.startswith("\b"):  # Click's marker for preformatted text.
            yield fenced("text", paragraph.removeprefix("\b\n"))
        else:
            yield re.sub(r'"([^"]+)"', r"`\1`", paragraph)


def _is_api_operation(command: click.Command) -> bool:
    """Return whether ``command`` was generated from an operation of the admin API."""
    return command.callback is not None and inspect.unwrap(command.callback).__module__ == admin.__name__


def _describe_command(path: str) -> Iterator[str]:
    context = _create_context(path)
    command = context.command
    heading = "####" if " " in path else "###"
    yield f"{heading} `relay {path}`"
    yield from _format_help_text(command.help)

    if _is_api_operation(command):
        yield f"See {_link_operation(path)}."
    elif isinstance(command, click.Group):
        yield from _describe_subcommands(path, command)
    else:
        usage, options = _describe_usage(context)
        yield fenced("text", f"{usage}\n{_format_options(options, indent=2)}".rstrip())
    yield from _format_help_text(command.epilog)


def _describe_subcommands(group_path: str, group: click.Group) -> Iterator[str]:
    """Yield a list of the subcommands that are quick to describe, followed by a section for each of the others."""
    group_context = _create_context(group_path)
    names = group.list_commands(group_context)
    if group_context.command_path == ALL_OPERATIONS:
        listed = [f"`{name}`" for name in names if not group.commands[name].hidden]
        yield f"Its subcommands are {join_phrases(listed)}."
        return

    items = []
    sections: list[str] = []
    for name in names:
        path = f"{group_path} {name}"
        context = _create_context(path)
        command = context.command
        if command.hidden:
            continue

        usage, options = _describe_usage(context)
        if _is_api_operation(command):
            items.append(f"- {_link_operation(path)}")
        elif options or command.epilog or isinstance(command, click.Group):
            sections.extend(_describe_command(path))
        else:
            description = " ".join(_format_help_text(command.help)).replace("\n", " ")
            items.append(f"- `{usage}`: {description}")

    yield "\n".join(items)
    yield from sections


def _link_operation(path: str) -> str:
    """Return a command's usage as a link to the API operation that it runs."""
    usage, _ = _describe_usage(_create_context(path))
    usage = usage.replace(" [CONNECTION-OPTIONS]", "")  # All of these commands have them.
    (operation,) = (name for name in OPERATIONS if admin.command_path(name) == path)
    return f"[`{usage}`](http-api.md{anchor(operation)})"


def _describe_usage(context: click.Context) -> tuple[str, list[HelpRecord]]:
    """Return a command's usage line, which names its arguments and shared options, and its remaining options."""
    pieces = [context.command_path]
    for parameter in context.command.params:
        pieces += parameter.get_usage_pieces(context)

    placeholders = {f"[{title.upper()}-OPTIONS]": records for title, records in _get_shared_options().items()}
    placeholders["[--yes]"] = [_get_options(_create_context(CONFIRMED_COMMAND))["--yes"]]
    options = list(_get_options(context).values())
    for placeholder, shared in placeholders.items():
        if set(shared) <= set(options):
            options = [option for option in options if option not in shared]
            pieces.append(placeholder)
    return " ".join(pieces), options
