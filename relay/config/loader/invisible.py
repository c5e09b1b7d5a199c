"""Finds invisible characters, which get into a file when text is pasted from a web page or a word processor."""

from __future__ import annotations

import re
import unicodedata
from collections.abc import Iterator
from typing import Final

_SPACES: Final = "\u00a0\u1680\u2000-\u200a\u202f\u205f\u3000"
_ZERO_WIDTH: Final = "\x00-\x08\x0b\x0c\x0e-\x1f\x7f-\x9f\u00ad\u200b-\u200f\u2028-\u202e\u2060-\u2069\ufeff"
_INVISIBLE: Final = re.compile(f"[{_SPACES}{_ZERO_WIDTH}]")
_QUOTED_OR_COMMENT: Final = re.compile(r""""(?:[^"\\]|\\.)*"|'[^']*'|(?:^|[ \t])#.*""")


def invisible_characters(text: str, everywhere: bool = False) -> Iterator[tuple[int, str]]:
    """Yield the number of each line that has an invisible character, and a message about it.

    Quoted strings and comments are skipped unless ``everywhere`` is set.
    """
    if not _INVISIBLE.search(text):
        return
    for number, line in enumerate(text.split("\n"), 1):
        code = line if everywhere else _QUOTED_OR_COMMENT.sub(lambda skipped: "x" * len(skipped[0]), line)
        match = _INVISIBLE.search(code)
        if match:
            name = unicodedata.name(match[0], "control character").lower()
            remedy = "replace it with an ordinary space" if cleaned(match[0]) else "delete it"
            character = f"U+{ord(match[0]):04X}, {name}"
            yield number, f"column {match.start() + 1} has an invisible character ({character}); {remedy}"


def cleaned(text: str) -> str:
    """Return ``text`` with unusual spaces replaced by ordinary ones, and with zero-width characters removed."""
    return re.sub(f"[{_ZERO_WIDTH}]", "", re.sub(f"[{_SPACES}]", " ", text))


def escaped(text: str) -> str:
    """Return ``text`` with its invisible characters written as escape sequences."""
    return _INVISIBLE.sub(lambda match: f"\\u{ord(match[0]):04x}", text)
