"""Finds the rule of a role that decides about a URI, in the same way as Crossbar.io.

1. Among the rules without ``..``, only the one with the longest ``uri`` at the start of the URI is considered. If that
   is not a prefix rule and the URI is longer, none of them applies: an exact rule for ``a.b`` also closes ``a.bc``.
2. Unless this gave an exact rule, the same is done for the rules with ``..``, by their text before the ``..``. If that
   rule matches the whole URI, it decides instead.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from relay.config._procedures import UriRule

WILDCARD: Final = ".."


def find_rule(rules: tuple[UriRule, ...], uri: str) -> UriRule | None:
    """Return the rule that decides about ``uri``, or None if there is none and everything is denied."""
    rule = _find_longest((rule for rule in rules if WILDCARD not in rule.uri), uri)
    if rule is not None and rule.match != "prefix" and rule.uri != uri:
        rule = None
    if rule is not None and rule.match == "exact":
        return rule

    wildcard_rule = _find_longest((rule for rule in rules if WILDCARD in rule.uri), uri)
    if wildcard_rule is not None and _matches_components(wildcard_rule.uri, uri):
        return wildcard_rule
    return rule


def _find_longest(rules: Iterable[UriRule], uri: str) -> UriRule | None:
    """Return the rule with the longest literal start that ``uri`` shares. Of equal ones, the last wins."""
    by_start = {rule.uri.partition(WILDCARD)[0]: rule for rule in rules}
    starts = [start for start in by_start if uri.startswith(start)]
    return by_start[max(starts, key=len)] if starts else None


def _matches_components(pattern: str, uri: str) -> bool:
    expected_components = pattern.split(".")
    components = uri.split(".")
    if len(expected_components) != len(components) or not all(components):
        return False
    return all(expected in ("", actual) for expected, actual in zip(expected_components, components, strict=True))
