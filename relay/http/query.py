"""Separates a request's own query parameters from those that something else added to its URL."""

from __future__ import annotations

import difflib
from collections.abc import Collection, Iterable
from http import HTTPStatus
from typing import Final

from relay.http.message import HttpError

SIMILARITY_MIN: Final = 0.75
"""How similar a name must be to a known one to count as a misspelling. ``chanel`` does, and ``time`` does not."""
NAME_CHARACTERS_MAX: Final = 40
"""Longer names are not compared with the known ones, which bounds the cost of a request."""


def known_parameters(pairs: Iterable[tuple[str, str]], known: Collection[str]) -> list[tuple[str, str]]:
    """Return the ``known`` parameters, ignoring those that libraries, caches and links add, such as ``_=1700``.

    Raises ``HttpError`` for a name that resembles a known one, because ignoring a misspelling would hide it.
    """
    found = []
    for name, value in pairs:
        if name in known:
            found.append((name, value))
        elif len(name) <= NAME_CHARACTERS_MAX:
            close = difflib.get_close_matches(name.lower(), known, 1, SIMILARITY_MIN)
            if close:
                text = f"{name} is not a known parameter; did you mean {close[0]}?"
                raise HttpError(HTTPStatus.UNPROCESSABLE_ENTITY, text)
    return found
