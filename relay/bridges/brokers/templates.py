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

IN_SOURCES: Final = ("topic", "key")
IN_SINKS: Final = ("name", "user")
WHOLE: Final = ("topic", "name")
_PLACEHOLDER: Final = re.compile(r"\{([^{}]*)\}")


class TemplateContext:
    """The values of one message that templates can refer to."""

    __slots__ = ("_body", "_headers", "_parsed", "_words")

    def __init__(self, words: Mapping[str, str], headers: Mapping[str, str], body: bytes) -> None:
        self._words = words
        self._headers = headers
        self._body = body
        self._parsed: Any = None

    def get(self, placeholder: str) -> str:
        """Return the value of a placeholder. Raises ``BadBody`` if the message has no such value."""
        kind, _, rest = placeholder.partition(".")
        found = self._json(rest) if kind == "json" else self._headers.get(rest) if rest else self._words.get(kind)
        if not found:
            raise BadBody(f"the message has no {{{placeholder}}}")
        return found

    def _json(self, path: str) -> str | None:
        if self._parsed is None:
            try:
                self._parsed = msgspec.json.decode(self._body)
            except (ValueError, RecursionError) as error:
                raise BadBody(f"the body is not valid JSON: {error}") from None
        found = self._parsed
        for step in path.split("."):
            found = found.get(step) if isinstance(found, dict) else None
        return str(found) if type(found) in (str, int) else None


class Template:
    """A parsed name template. The constructor raises ``BadName`` for invalid syntax.

    Args:
        words: The allowed placeholders, in addition to ``header.*`` and ``json.*``.
        part: Escapes a value as a single segment.
        convert_name: Converts a multi-segment value (``{topic}`` or ``{name}``).
    """

    def __init__(
        self,
        text: str,
        words: Collection[str],
        part: Callable[[str], str] = str,
        convert_name: Callable[[str], str] = str,
    ) -> None:
        self.text = text
        pieces = _PLACEHOLDER.split(text)
        if any("{" in each or "}" in each for each in pieces[::2]):
            raise BadName(f"unmatched brace in {text!r}")
        for placeholder in pieces[1::2]:
            if placeholder not in words and not re.fullmatch(r"(header|json)\..+", placeholder):
                known = ", ".join(f"{{{each}}}" for each in (*words, "header.NAME", "json.FIELD"))
                raise BadName(f"{{{placeholder}}} is not one of {known}")
        self._first = pieces[0]
        self._rest = [
            (placeholder, convert_name if placeholder in WHOLE else part, after)
            for placeholder, after in zip(pieces[1::2], pieces[2::2], strict=True)
        ]

    def fill(self, context: TemplateContext) -> str:
        """Substitute a message's values. Raises ``BadBody`` if one is missing."""
        return self._first + "".join([fit(context.get(placeholder)) + after for placeholder, fit, after in self._rest])

    def example(self) -> str:
        """Return the template with each placeholder replaced by "x"."""
        return _PLACEHOLDER.sub("x", self.text)
