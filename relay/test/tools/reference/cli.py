"""Generates the command-line reference from each command's ``--help``."""

from __future__ import annotations

import functools
import inspect
import re
from collections.abc import Iterator
from typing import Final

import click

from relay.cli import main
from relay.config.types import WHOLE_MAX
from relay.test.tools.reference.markdown import anchor, fenced, join, table

WIDTH: Final = 100
INTRODUCTION: Final = """\
# Command line

Every `relay` command, with its options. `relay COMMAND --help` prints them too, and `python -m relay` is the same as
`relay`. [Options that several commands share](#shared-options) are described once, and each command links to its own.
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
    "Confirmation": ("queue purge", ("--yes",)),
    "Message": ("publish", ("--codec", "--meta")),
    "Paging": ("user list", ("--limit", "--after")),
    "Session filter": (
        "session list",
        ("--of-user", "--of-device", "--address", "--method", "--of-token", "--listener", "--dialect", "--client"),
    ),
    "Node filter": ("user list", ("--node",)),
    "Target node": ("drain show", ("--node",)),
}
"""For each set of shared options, a command that has them, and their names. No names means all of its options."""
NAMED_OPTIONS_MAX: Final = 2
"""A link to a set of up to this many options shows their names instead of the set's title."""

HelpRecord = tuple[str, str]
"""An option's syntax and its description."""


def page() -> str:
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


def _describe_command(path: str) -> Iterator[str]:
    context = _create_context(path)
    command = context.command
    if command.hidden:
        return

    heading = "####" if " " in path else "###"
    yield f"{heading} `relay {path}`"
    yield from _format_help_text(command.help)
    yield from _describe_parameters(context)
    yield from _format_help_text(command.epilog)

    if isinstance(command, click.Group):
        names = command.list_commands(context)
        if context.command_path == ALL_OPERATIONS:
            yield "Its subcommands are " + ", ".join(f"`{name}`" for name in names) + "."
        else:
            for name in names:
                yield from _describe_command(f"{path} {name}")


def _describe_parameters(context: click.Context) -> Iterator[str]:
    """Yield a command's arguments and its own options, followed by links to its shared options."""
    options = list(_get_options(context).values())
    links = []
    for title, shared in _get_shared_options().items():
        if set(shared) <= set(options):
            options = [option for option in options if option not in shared]
            label = title.lower()
            if len(shared) <= NAMED_OPTIONS_MAX:
                _, names = SHARED_OPTIONS[title]
                label = ", ".join(f"`{name}`" for name in names)
            links.append(f"[{label}]({anchor(f'{title} options')})")

    arguments = [piece for parameter in context.command.params for piece in parameter.get_usage_pieces(context)]
    if arguments or options:
        usage = " ".join([context.command_path, *arguments])
        yield fenced("text", f"{usage}\n{_format_options(options, indent=2)}".rstrip())
    if links:
        yield f"Shared options: {', '.join(links)}."
