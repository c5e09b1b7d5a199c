"""Escapes the characters with which untrusted text could manipulate a terminal, or appear to be other text."""

from __future__ import annotations

import json
import re
from typing import Final

_CONTROLS: Final = r"\x00-\x08\x0b-\x1f\x7f-\x9f"
_DIRECTION_CONTROLS: Final = r"\u061c\u200e\u200f\u202a-\u202e\u2066-\u2069"
_SEPARATORS_AND_SURROGATES: Final = r"\u2028\u2029\ud800-\udfff"
_UNSAFE: Final = re.compile(f"[{_CONTROLS}{_DIRECTION_CONTROLS}{_SEPARATORS_AND_SURROGATES}]")


def escape(text: str, *, multiline: bool = False, as_json: bool = False) -> str:
    """Return ``text`` with its control characters escaped, except for tabs.

    Args:
        multiline: Keep line feeds. Otherwise they are escaped, so that text cannot appear to be a separate line.
        as_json: The text is JSON, and must keep its value.
    """
    if as_json:
        return _UNSAFE.sub(lambda match: f"\\u{ord(match[0]):04x}", text)
    if not multiline:
        text = text.replace("\n", "\\n")
    return _UNSAFE.sub(lambda match: match[0].encode("unicode_escape").decode(), text)


def escape_unencodable(text: str, encoding: str, *, as_json: bool = False) -> str:
    """Return ``text`` with the characters escaped that ``encoding`` lacks."""
    if as_json:
        return re.sub(r"[^\x00-\x7f]", lambda match: json.dumps(match[0])[1:-1], text)
    return text.encode(encoding, "backslashreplace").decode(encoding)
