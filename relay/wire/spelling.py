"""Finds the name that was probably meant, for error messages."""

from collections.abc import Iterable
from difflib import get_close_matches


def closest_name(wrong: str, names: Iterable[str], similarity_min: float = 0.6) -> str:
    """Return the one of ``names`` that is most similar to ``wrong``, or "" if none is similar enough."""
    return next(iter(get_close_matches(wrong, names, 1, similarity_min)), "")
