"""Finds the rule of a role that decides about a URI, in the same way as Crossbar.io.

1. Among the rules without ``..``, only the one with the longest ``uri`` at the start of the URI is considered. If that
   is not a prefix rule and the URI is longer, none of them applies: an exact rule for ``a.b`` also closes ``a.bc``.
2. Unless this gave an exact rule, the same is done for the rules with ``..``, by their text before the ``..``. If that
   rule matches the whole URI, it decides instead.

Crossbar judges a pattern only by its own text. Here, the rules must also allow every URI that it matches.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from functools import lru_cache
from itertools import zip_longest
from typing import Final

from relay.config._procedures import UriRule

WILDCARD: Final = ".."
OTHER_TEXT: Final = "…"
"""Stands for any characters that no rule mentions."""
JUDGED_PATTERNS_MAX: Final = 1024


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


@lru_cache(maxsize=JUDGED_PATTERNS_MAX)
def find_denied_uri(rules: tuple[UriRule, ...], action: str, match: str, pattern: str) -> str | None:
    """Return a URI that a prefix or wildcard pattern matches, and for which the rules deny ``action``, or None."""
    if match == "prefix":
        # Only relay's own patterns have a wildcard inside a prefix. What precedes it matches at least as much.
        prefix = pattern.partition("*")[0]
        examples = (uri for uri in _examples(rules, prefix, "") if uri.startswith(prefix))
    else:
        examples = (uri for uri in _examples(rules, "", pattern) if _matches_components(pattern, uri))

    for uri in dict.fromkeys(examples):
        rule = find_rule(rules, uri)
        if rule is None or action not in rule.allow:
            return uri
    return None


def _examples(rules: tuple[UriRule, ...], prefix: str, wildcard: str) -> Iterator[str]:
    """Yield a URI for each way in which the rules can decide about the URIs of a pattern, and some others.

    A decision depends only on the longest start of a rule that the URI has, on whether it ends there, and on the
    wildcard rule that it matches.
    """
    wildcard_rules = [rule.uri for rule in rules if WILDCARD in rule.uri]
    depth_max = max((uri.count(".") for uri in wildcard_rules), default=0)
    for start in (prefix, *(rule.uri.partition(WILDCARD)[0] for rule in rules)):
        longer = start + OTHER_TEXT
        yield _fit_to(wildcard, longer)
        yield start
        yield longer + f".{OTHER_TEXT}" * (depth_max + 1)  # This is too deep for every wildcard rule.
        for rule_uri in wildcard_rules:
            yield _fit_to(wildcard, _fit_to(rule_uri, longer))


def _fit_to(wildcard: str, uri: str) -> str:
    """Return ``uri`` with the literal components of a wildcard pattern, and at least as many components."""
    pairs = zip_longest(wildcard.split("."), uri.split("."), fillvalue="")
    return ".".join(literal or component or OTHER_TEXT for literal, component in pairs)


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
