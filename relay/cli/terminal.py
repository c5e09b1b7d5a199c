"""The only module through which commands write to standard output and standard error.

Whatever goes to a terminal passes through ``escape``, because almost any text may have come from a client. Output for
a pipe or a file stays exact. ``test_terminal_rules`` finds commands that write in another way.
"""

from __future__ import annotations

import io
import json
import os
import sys
from typing import Final

import click

from relay.util.escaping import escape, escape_unencodable

_ERASE_TO_END_OF_LINE: Final = "\x1b[K"


def is_terminal(*, err: bool = False) -> bool:
    """Return whether standard output, or with ``err`` standard error, is a terminal."""
    stream = sys.stderr if err else sys.stdout
    return stream is not None and stream.isatty()


def echo(text: str, *, err: bool = False, end: str = "\n", multiline: bool = False, as_json: bool = False) -> None:
    """Write a line to standard output, or with ``err`` to standard error. Raises ``OSError``.

    Args:
        multiline: Show line feeds as such. Do not set it for a list of clients' texts, unless each has been escaped.
        as_json: The text is JSON, and must keep its value.
    """
    if is_terminal(err=err):
        text = escape(text, multiline=multiline, as_json=as_json)
    _write(text + end, err, as_json)


def echo_json(value: object, *, err: bool = False, indent: int | None = None, ensure_ascii: bool = False) -> None:
    """Write ``value`` as JSON."""
    echo(json.dumps(value, ensure_ascii=ensure_ascii, indent=indent), err=err, as_json=True)


def echo_document(text: str) -> None:
    """Write the contents of a file. A pipe or a file gets UTF-8 in any locale, which is how relay reads files."""
    if is_terminal() or not isinstance(sys.stdout, io.TextIOWrapper):
        echo(text, end="", multiline=True)
    else:
        echo_bytes(text.encode(errors="backslashreplace"))


def echo_bytes(data: bytes) -> None:
    """Write a raw value to a pipe or a file, or show it as text on a terminal."""
    if is_terminal():
        echo(data.decode(errors="backslashreplace").removesuffix("\n"), multiline=True)
    else:
        sys.stdout.buffer.write(data)
        sys.stdout.buffer.flush()


def redraw_status(line: str) -> None:
    """Replace the current line of standard error, which must be a terminal. An empty line erases it."""
    _write(f"\r{escape(line)}{_ERASE_TO_END_OF_LINE}", err=True)


def confirm(question: str) -> bool:
    """Ask a question on standard error, and return whether the answer is yes."""
    return click.confirm(escape(question, multiline=True), err=True)


def ask_for_new_password() -> str:
    """Ask for a password twice, without showing it."""
    return str(click.prompt("Password", hide_input=True, confirmation_prompt=True, err=True))


def discard_stdout() -> None:
    """Redirect a broken or full standard output to /dev/null, so that Python's final flush does not fail."""
    os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())


def _write(text: str, err: bool, as_json: bool = False) -> None:
    stream = sys.stderr if err else sys.stdout
    if stream is None:  # The process was started with this stream closed.
        return
    try:
        stream.write(text)
    except UnicodeEncodeError:
        stream.write(escape_unencodable(text, stream.encoding, as_json=as_json))
    stream.flush()
