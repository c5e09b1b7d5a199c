"""Maps WAMP URIs to relay names, and derives WAMP's numeric IDs.

A listener's ``wamp.uris`` chooses one of two spellings::

    relay name    escaped             verbatim
    a.100%25      a.100%              a.100%25
    a.b%2Ec       a.b%2Ec, one way    a.b%2Ec
    a.b%252Ec     a.b%2Ec             a.b%252Ec
    a.b c         a.b c, one way      a.b%20c

URIs that start with ``wamp.`` are reserved for the router. An ID is computed from the name that it identifies, so all
nodes of a cluster and both spellings use the same ID without having to store it.

With ``verbatim``, an empty component becomes ``%``, as in ``a.%.b``, and a leading ``wamp.`` becomes ``%wamp.``. A name
that already looks like such a URI is escaped once more, so ``a%20b`` is ``a%2520b``, and ``a.%.b`` is ``a.%%.b``.
"""

from __future__ import annotations

import re
from abc import ABC, abstractmethod
from typing import TYPE_CHECKING, Final, Literal
from urllib.parse import quote, unquote

from relay.errors import BadName
from relay.wire import names
from relay.wire.audience import number_of

if TYPE_CHECKING:
    from relay.config import Config

RESERVED_PREFIX: Final = "wamp."
EXACT: Final = "exact"
PREFIX: Final = "prefix"
WILDCARD: Final = "wildcard"

wamp_id_of: Final = number_of
"""Computes the ID of a session."""

_URI: Final = re.compile(r"(?:[^\s.#]+\.)*[^\s.#]+")
_FILLER: Final = "x"
"""Completes a prefix, or replaces a wildcard, during a conversion. It is not part of any escape sequence."""


def is_uri(text: str) -> bool:
    """Return whether ``text`` consists of non-empty, dot-separated components without whitespace or #."""
    return _URI.fullmatch(text) is not None


class Spelling(ABC):
    """A way of writing relay names as URIs. Its conversions keep the number of components.

    Attributes:
        name_of: Converts a topic or procedure URI to a relay name. Raises ``BadName`` if it is invalid or reserved.
    """

    def __init__(self) -> None:
        self.name_of = names.cached_by_name(self._checked_name_of)

    @abstractmethod
    def uri_of(self, name: str) -> str:
        """Convert a relay name to a topic or procedure URI."""

    @abstractmethod
    def to_name(self, text: str) -> str:
        """Convert text to a name without checking that it is a valid URI. Raises ``BadName``."""

    def _checked_name_of(self, uri: str) -> str:
        if not is_uri(uri):
            raise BadName(f"{uri!r} is not a valid URI: use non-empty components joined by dots, without spaces or #")
        if uri.startswith(RESERVED_PREFIX):
            raise BadName(f"{uri!r}: URIs that begin with {RESERVED_PREFIX} are reserved for the router")
        return self.to_name(uri)

    def to_prefix(self, uri: str) -> str:
        """Convert the start of a URI to the start of a name. Raises ``BadName``."""
        return self.to_name(uri + _FILLER).removesuffix(_FILLER)

    def to_pattern(self, uri: str) -> str:
        """Convert a URI whose empty components are wildcards to a pattern. Raises ``BadName``."""
        components = uri.split(".")
        segments = self.to_name(".".join(component or _FILLER for component in components)).split(".")
        return ".".join(segment if component else "*" for component, segment in zip(components, segments, strict=True))

    def match_and_uri(self, name: str, prefix: str = "") -> tuple[str, str]:
        """Return the match policy and URI of a name or pattern, which a ``prefix`` may narrow."""
        if prefix or name == "**" or name.endswith(".**"):
            return PREFIX, self.uri_of((prefix or name[:-2]) + _FILLER).removesuffix(_FILLER)
        if not names.is_pattern(name):
            return EXACT, self.uri_of(name)

        pairs = zip(name.split("."), self.uri_of(name).split("."), strict=True)
        return WILDCARD, ".".join("" if segment == "*" else component for segment, component in pairs)


class EscapedSpelling(Spelling):
    """Treats a URI as plain text, which ``relay.wire.names`` escapes. Some names therefore have no URI of their own."""

    def uri_of(self, name: str) -> str:
        return names.to_text(name)

    def to_name(self, text: str) -> str:
        return names.to_name(text)


class VerbatimSpelling(Spelling):
    """Gives every name exactly one URI, which is the name itself wherever WAMP allows that.

    Whitespace and ``#`` are percent-encoded. An empty segment, and a leading ``wamp.``, get a ``%`` in front. A name
    that already looks like the result of one of these steps is escaped once more, so that no two names share a URI.
    """

    _FORBIDDEN: Final = "# \xa0\u1680\u2028\u2029\u202f\u205f\u3000" + "".join(map(chr, range(0x2000, 0x200B)))
    _CODE: Final = "(?:" + "|".join(quote(character)[1:] for character in _FORBIDDEN) + ")"
    _TO_ENCODE: Final = re.compile(f"[{_FORBIDDEN}]|%(?=(?:25)*{_CODE})")
    _TO_DECODE: Final = re.compile(f"%{_CODE}|%25(?=(?:25)*{_CODE})")
    _MARKED: Final = r"(?<![^.]){mark}(?=%*(?:\.|\Z))|\A{mark}(?=%*wamp\.)"
    _TO_MARK: Final = re.compile(_MARKED.format(mark=""))
    _TO_UNMARK: Final = re.compile(_MARKED.format(mark="%"))

    def uri_of(self, name: str) -> str:
        marked = self._TO_MARK.sub("%", name)
        return self._TO_ENCODE.sub(lambda match: quote(match[0]), marked)

    def to_name(self, text: str) -> str:
        if text.startswith("$"):
            raise BadName(f"{names.RESERVED}; write %24 for a leading $")
        if names.is_pattern(text):
            raise BadName("* and ** cannot be components of a URI; use the option `match`, or write %2A for a star")
        marked = self._TO_DECODE.sub(lambda match: unquote(match[0]), text)
        return self._TO_UNMARK.sub("", marked)


ESCAPED: Final = EscapedSpelling()
VERBATIM: Final = VerbatimSpelling()
SPELLINGS: Final[dict[str, Spelling]] = {"escaped": ESCAPED, "verbatim": VERBATIM}
"""The spelling for each value of ``wamp.uris``."""


def uris_of_node(config: Config) -> Literal["escaped", "verbatim"]:
    """Return the value of ``wamp.uris`` for the node's authorizers, rules and components.

    An authorizer must see one URI for each name, whichever listener or protocol the client uses. Once a WAMP client can
    reach every name, only the verbatim spelling tells them all apart.
    """
    listeners = (*config.listeners, *config.standby_listeners)
    return "verbatim" if any(listener.wamp.uris == "verbatim" for listener in listeners) else "escaped"


def entry_id_of(name: str, prefix: str = "") -> int:
    """Return the ID of the subscription or registration for a name or pattern, which a ``prefix`` may narrow."""
    match, uri = ESCAPED.match_and_uri(name, prefix)
    literal = prefix or name
    if "%" in literal or "*" in literal:
        example = ".".join(_FILLER if segment in ("*", "**") else segment for segment in literal.split("."))
        if names.to_name(names.to_text(example)) != example:
            # The escaped URI belongs to another name, which must not have the same ID.
            return number_of(f"{match}:{literal}")
    return number_of(f"{match} {uri}")
