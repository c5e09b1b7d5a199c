"""Makes up a text that matches a regular expression. Lookarounds and backreferences are matched only by luck."""

from __future__ import annotations

import re
import string
from collections import deque
from typing import Final

CHARACTERS_MAX: Final = 1000

_CANDIDATES: Final = string.ascii_letters + string.digits + string.punctuation + " "
_TOKEN: Final = re.compile(
    r"""
    \[\^?\]?(?:\\.|[^\]\\])*\]                      # a class of characters
    | \\(?:x..|u....|.)                             # an escape
    | \((?:\?(?:<?[=!]|P?<\w+>|[a-zA-Z-]*:?))?      # the start of a group
    | (?:[*+?]|\{\d*,?\d*\})[?+]?                   # a quantifier
    | .
    """,
    re.VERBOSE | re.DOTALL,
)
_COUNTED: Final = re.compile(r"\{(\d*)(,?)(\d*)\}")
_SHORTHANDS: Final = {"*": "{0,}", "+": "{1,}", "?": "{0,1}"}
_LOOKAROUNDS: Final = ("(?=", "(?!", "(?<=", "(?<!")


def text_matching(pattern: str, preferred: str, length_min: int) -> str:
    """Return a text that matches ``pattern``. It is ``preferred`` if that matches, or if none is found."""
    try:
        compiled = re.compile(pattern)
        shortest = _TextWriter(pattern, 0).write_group()
        stretched = _TextWriter(pattern, length_min - len(shortest)).write_group()
    except re.error:
        return preferred  # pydantic's engine has some syntax that Python lacks.
    candidates = (preferred, stretched.ljust(length_min, "t"), stretched.rjust(length_min, "t"))
    return next(filter(compiled.search, candidates), preferred)


class _TextWriter:
    """Takes the first of each choice, and repeats as little as possible, apart from ``missing`` further characters."""

    def __init__(self, pattern: str, missing: int) -> None:
        self._tokens = deque(_TOKEN.findall(pattern))
        self._missing = missing

    def write_group(self) -> str:
        text = ""
        while self._tokens:
            token = self._tokens.popleft()
            if token == ")":
                break
            if token == "|":
                self._skip_group()
                break
            if token in _LOOKAROUNDS:
                self._skip_group()
            else:
                text += self._repeat(self.write_group() if token[0] == "(" else _character_for(token))
        return text

    def _skip_group(self) -> None:
        missing = self._missing
        self.write_group()
        self._missing = missing

    def _repeat(self, part: str) -> str:
        token = self._tokens[0] if self._tokens else ""
        quantifier = _COUNTED.match(_SHORTHANDS.get(token[:1], token))
        if quantifier is None:
            return part
        self._tokens.popleft()
        low, comma, high = quantifier.groups()
        count = min(int(low or 0), CHARACTERS_MAX)
        count_max = int(high or CHARACTERS_MAX) if comma else count
        while self._missing > 0 and count < count_max:
            count += 1
            self._missing -= len(part)
        return (part * count)[:CHARACTERS_MAX]


def _character_for(token: str) -> str:
    """Return a character that a literal, an escape or a class matches, or "" for an anchor."""
    return next(filter(re.compile(token).fullmatch, _CANDIDATES + token), "")
