"""Quotes names and texts for PostgreSQL statements that cannot take parameters."""

import re
from typing import Final

_SPECIAL_IN_LITERAL: Final = re.compile(r"['\\%:{}]")
"""The characters that mean something in a string literal, or in the placeholders of ``execute`` or of a driver."""


def quote_name(name: str) -> str:
    """Quote ``name`` as an identifier."""
    return '"' + name.replace('"', '""') + '"'


def quote_literal(text: str) -> str:
    """Quote ``text`` as a string in which no driver finds a placeholder, and which no setting reads differently."""
    return "E'" + _SPECIAL_IN_LITERAL.sub(lambda match: f"\\x{ord(match[0]):02x}", text) + "'"
