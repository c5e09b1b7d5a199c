"""Tests for the choice of the rule that decides about a URI."""

from itertools import combinations, product

from twisted.trial.unittest import SynchronousTestCase

from relay.config._procedures import UriRule
from relay.core.auth.uri_rules import find_denied_uri, find_rule

RULES = (
    UriRule(uri="com.", match="prefix"),
    UriRule(uri="com.sh", match="prefix"),
    UriRule(uri="com.one"),
    UriRule(uri="com.shop.status"),
    UriRule(uri="com..status", match="wildcard"),
)


def deciding_uri(uri):
    rule = find_rule(RULES, uri)
    return None if rule is None else rule.uri


class FindRuleTests(SynchronousTestCase):
    def test_longest_prefix_decides(self):
        self.assertEqual(deciding_uri("com.shop.add"), "com.sh")

    def test_no_rule_matches(self):
        self.assertIsNone(deciding_uri("org.shop"))

    def test_exact_rule_hides_a_shorter_prefix_from_longer_uris(self):
        self.assertIsNone(deciding_uri("com.ones"))

    def test_wildcard_overrides_a_prefix(self):
        self.assertEqual(deciding_uri("com.shed.status"), "com..status")

    def test_wildcard_matches_one_component(self):
        self.assertEqual(deciding_uri("com.a.b.status"), "com.")

    def test_exact_rule_overrides_a_wildcard(self):
        self.assertEqual(deciding_uri("com.shop.status"), "com.shop.status")


def matches(match, pattern, uri):
    if match == "prefix":
        return uri.startswith(pattern)
    pairs = zip(pattern.split("."), uri.split("."), strict=False)
    return pattern.count(".") == uri.count(".") and all(literal in ("", actual) for literal, actual in pairs)


class FindDeniedUriTests(SynchronousTestCase):
    def test_pattern_is_denied_exactly_if_one_of_its_uris_is(self):
        prefixes = [("prefix", uri) for uri in ("", "a.", "a.b")]
        wildcards = [("wildcard", uri) for uri in ("a..b", "..a")]
        places = [*prefixes, *wildcards, ("exact", "a.b"), ("exact", "a.a.b")]
        uris = [".".join(parts) for size in (1, 2, 3, 4) for parts in product(("a", "az", "b", "bz", "z"), repeat=size)]
        for chosen, allowed in product(combinations(places, 3), product(((), ("subscribe",)), repeat=3)):
            rules = tuple(
                UriRule(uri=uri, match=match, allow=allow) for (match, uri), allow in zip(chosen, allowed, strict=True)
            )
            denied = [uri for uri in uris if not getattr(find_rule(rules, uri), "allow", ())]
            for match, pattern in (*prefixes[:2], ("prefix", "a.a"), *wildcards, ("wildcard", ".b")):
                is_denied = find_denied_uri(rules, "subscribe", match, pattern) is not None
                self.assertEqual(is_denied, any(matches(match, pattern, uri) for uri in denied), (rules, pattern))
