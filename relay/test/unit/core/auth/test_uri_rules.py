"""Tests for the choice of the rule that decides about a URI."""

from twisted.trial.unittest import SynchronousTestCase

from relay.config._procedures import UriRule
from relay.core.auth.uri_rules import find_rule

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
