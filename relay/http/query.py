"""Filters a URL's query parameters, ignoring unrelated ones but rejecting likely misspellings of known ones."""

from __future__ import annotations

from collections.abc import Collection, Iterable
from http import HTTPStatus
from typing import Final

from relay.http.message import HttpError
from relay.wire.spelling import closest_name

SIMILARITY_MIN: Final = 0.75
"""How similar an unknown name must be to a known name to count as a misspelling of it.

For example, ``chanel`` counts as a misspelling, but ``time`` does not.
"""
NAME_CHARACTERS_MAX: Final = 40
"""The maximum length of a name that is checked for misspellings. This limits the CPU cost of a request."""


def known_parameters(pairs: Iterable[tuple[str, str]], known_names: Collection[str]) -> list[tuple[str, str]]:
    """Return the items of ``pairs`` whose names are in ``known_names``.

    Other parameters are ignored, because libraries, caches and links add their own, such as ``_=1700``. However, an
    unknown name that resembles a known one raises ``HttpError``. Such a name is probably misspelled, and ignoring it
    would hide the mistake from the caller.
    """
    parameters = []
    for name, value in pairs:
        if name in known_names:
            parameters.append((name, value))
        elif len(name) <= NAME_CHARACTERS_MAX:
            closest = closest_name(name.lower(), known_names, SIMILARITY_MIN)
            if closest:
                text = f"{name} is not a known parameter; did you mean {closest}?"
                raise HttpError(HTTPStatus.UNPROCESSABLE_ENTITY, text)
    return parameters
