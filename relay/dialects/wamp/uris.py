"""Maps WAMP URIs to relay names, and derives WAMP's numeric IDs.

    com.example.a%b  ◀─▶  com.example.a%25b         escaped by relay.wire.names

URIs that start with ``wamp.`` are reserved for the router. An ID is computed from the name that it identifies, so all
nodes of a cluster use the same ID without having to store it.
"""

from __future__ import annotations

import re
from typing import Final

from relay.errors import BadName
from relay.wire import names
from relay.wire.audience import number_of

RESERVED_PREFIX: Final = "wamp."
EXACT: Final = "exact"

wamp_id_of: Final = number_of
"""Computes the ID of a session, subscription or registration."""

_URI: Final = re.compile(r"(?:[^\s.#]+\.)*[^\s.#]+")


def is_uri(text: str) -> bool:
    """Return whether ``text`` consists of non-empty, dot-separated components without whitespace or #."""
    return _URI.fullmatch(text) is not None


@names.cached_by_name
def name_of(uri: str) -> str:
    """Convert a topic or procedure URI to a relay name. Raises ``BadName`` if it is invalid or reserved."""
    if not is_uri(uri):
        raise BadName(f"{uri!r} is not a valid URI: use non-empty components joined by dots, without spaces or #")
    if uri.startswith(RESERVED_PREFIX):
        raise BadName(f"{uri!r}: URIs that begin with {RESERVED_PREFIX} are reserved for the router")
    return names.to_name(uri)


def uri_of(name: str) -> str:
    """Convert a relay name to a topic or procedure URI."""
    return names.to_text(name)
