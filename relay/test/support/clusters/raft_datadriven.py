"""Parses Raft scenario files, which list commands and their expected output.

::

    # a comment
    command key=value key=(a,b) flag
    optional lines of input
    ----
    the expected output, up to a blank line

Output that contains blank lines is enclosed by two ``----`` lines above and two below. A backslash continues a command
on the next line. ``key=(a, b)`` has two values, and ``flag`` has none.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from dataclasses import dataclass, field

SEPARATOR = "----"
_ARGUMENT = re.compile(r"([^\s=]+)(?:=(\([^)]*\)|[^\s]*))?")


class ScenarioError(Exception):
    """A scenario file or command is malformed. The message gives the line number."""


@dataclass
class Argument:
    """One argument of a command."""

    key: str
    values: list[str] = field(default_factory=list)


@dataclass
class Directive:
    """One command, with its input and expected output."""

    line: int
    command: str
    arguments: list[Argument]
    input: str
    expected: str


def parse_command(line: str) -> tuple[str, list[Argument]]:
    """Split a line into its command and arguments."""
    parts = [(match[1], match[2]) for match in _ARGUMENT.finditer(line)]
    if not parts:
        raise ScenarioError("an empty command")
    arguments = []
    for key, value in parts[1:]:
        if value is None:
            arguments.append(Argument(key))
        elif value.startswith("("):
            arguments.append(Argument(key, [item for item in re.split(r"[,\s]+", value[1:-1]) if item]))
        else:
            arguments.append(Argument(key, [value]))
    return parts[0][0], arguments


def parse_scenario(text: str) -> Iterator[Directive]:
    """Yield a file's directives. Raise ``ScenarioError`` if one is unterminated."""
    lines = text.split("\n")
    position = 0
    while position < len(lines):
        start = position
        line = lines[position].strip()
        position += 1
        if not line or line.startswith("#"):
            continue
        while line.endswith("\\") and position < len(lines):
            line = line[:-1] + " " + lines[position].strip()
            position += 1

        input_lines = []
        while position < len(lines) and lines[position] != SEPARATOR:
            input_lines.append(lines[position])
            position += 1
        if position >= len(lines):
            raise ScenarioError(f"line {start + 1}: no {SEPARATOR} after the command")

        expected, position = _read_expected_output(lines, position + 1, start)
        command, arguments = parse_command(line)
        yield Directive(start + 1, command, arguments, "\n".join(input_lines), expected)


def _read_expected_output(lines: list[str], position: int, start: int) -> tuple[str, int]:
    """Return the expected output that starts at ``position``, and the position after it."""
    output: list[str] = []
    if position < len(lines) and lines[position] == SEPARATOR:
        position += 1
        while position + 1 < len(lines):
            if lines[position] == SEPARATOR and lines[position + 1] == SEPARATOR:
                return "".join(line + "\n" for line in output), position + 2
            output.append(lines[position])
            position += 1
        raise ScenarioError(f"line {start + 1}: the output does not end with {SEPARATOR} twice")
    while position < len(lines) and lines[position].strip():
        output.append(lines[position])
        position += 1
    return "".join(line + "\n" for line in output), position
