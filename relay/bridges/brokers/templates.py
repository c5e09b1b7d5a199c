"""Templates that build names from a message, such as ``orders.{key}`` or ``{header.tenant}.{json.user.id}``.

Names consist of segments, which are separated by dots. A substituted value is escaped so that it forms a single
segment. A dot or a wildcard in a record's key therefore cannot redirect a message to another channel or topic. The
exceptions are ``{topic}`` and ``{name}``, whose values may have several segments.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Mapping
from typing import Any, Final

import msgspec

from relay.errors import BadBody, BadName

SOURCE_VARIABLES: Final = ("topic", "key")
SINK_VARIABLES: Final = ("name", "user")
MULTI_SEGMENT: Final = ("topic", "name")
_PLACEHOLDER: Final = re.compile(r"\{([^{}]*)\}")


class TemplateContext:
    """The values of one message that templates can refer to."""

    __slots__ = ("_body", "_headers", "_parsed", "_variables")

    def __init__(self, variables: Mapping[str, str], headers: Mapping[str, str], body: bytes) -> None:
        self._variables = variables
        self._headers = headers
        self._body = body
        self._parsed: Any = None

    def get(self, placeholder: str) -> str:
        """Return the value of a placeholder. Raises ``BadBody`` if the message has no such value."""
        kind, _, rest = placeholder.partition(".")
        if kind == "json":
            value = self._json_field(rest)
        elif rest:
            value = self._headers.get(rest)
        else:
            value = self._variables.get(kind)
        if not value:
            raise BadBody(f"the message has no {{{placeholder}}}")
        return value

    def _json_field(self, path: str) -> str | None:
        if self._parsed is None:
            try:
                self._parsed = msgspec.json.decode(self._body)
            except (ValueError, RecursionError) as error:
                raise BadBody(f"the body is not valid JSON: {error}") from None
        value = self._parsed
        for key in path.split("."):
            value = value.get(key) if isinstance(value, dict) else None
        return str(value) if type(value) in (str, int) else None


class Template:
    """A parsed name template. The constructor raises ``BadName`` for invalid syntax.

    Args:
        variables: The allowed placeholders, in addition to ``header.*`` and ``json.*``.
        escape_segment: Escapes a value as a single segment.
        convert_name: Converts a multi-segment value (``{topic}`` or ``{name}``).
    """

    def __init__(
        self,
        text: str,
        variables: Collection[str],
        escape_segment: Callable[[str], str] = str,
        convert_name: Callable[[str], str] = str,
    ) -> None:
        self.text = text
        pieces = _PLACEHOLDER.split(text)
        literals = pieces[::2]
        placeholders = pieces[1::2]
        if any("{" in literal or "}" in literal for literal in literals):
            raise BadName(f"unmatched brace in {text!r}")
        for placeholder in placeholders:
            if placeholder not in variables and not re.fullmatch(r"(header|json)\..+", placeholder):
                allowed = ", ".join(f"{{{name}}}" for name in (*variables, "header.NAME", "json.FIELD"))
                raise BadName(f"{{{placeholder}}} is not one of {allowed}")

        self._prefix = literals[0]
        self._substitutions = [
            (placeholder, convert_name if placeholder in MULTI_SEGMENT else escape_segment, suffix)
            for placeholder, suffix in zip(placeholders, literals[1:], strict=True)
        ]

    def fill(self, context: TemplateContext) -> str:
        """Substitute a message's values. Raises ``BadBody`` if one is missing."""
        pieces = [convert(context.get(placeholder)) + suffix for placeholder, convert, suffix in self._substitutions]
        return self._prefix + "".join(pieces)

    def example(self) -> str:
        """Return the template with each placeholder replaced by "x"."""
        return _PLACEHOLDER.sub("x", self.text)
