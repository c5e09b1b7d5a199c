"""Tests for the WebSocket origin check."""

from __future__ import annotations

from hypothesis import given, settings
from hypothesis import strategies as st
from twisted.trial.unittest import SynchronousTestCase

from relay.http.origin import allows, names_this_machine, same_host


class OriginTests(SynchronousTestCase):
    def test_missing_origin_is_allowed(self):
        """Only browsers send an Origin header."""
        self.assertTrue(allows((), "", "relay.example"))
        self.assertTrue(allows(("https://other.example",), "", "relay.example"))

    def test_origin_must_match_host_by_default(self):
        for origin, host, expected in (
            ("http://relay.example:8080", "relay.example:8080", True),
            ("http://Relay.Example:8080", "relay.example:8080", True),
            ("http://relay.example", "relay.example:80", True),
            ("https://relay.example:443", "relay.example", True),
            ("https://relay.example", "relay.example", True),
            ("http://[::1]:8080", "[::1]:8080", True),
            ("http://relay.example:8081", "relay.example:8080", False),
            ("http://relay.example", "relay.example:8080", False),
            ("http://evil.example", "relay.example", False),
            ("http://relay.example.evil.example", "relay.example", False),
            ("http://evil.example/relay.example", "relay.example", False),
            ("null", "relay.example", False),
            ("http://", "", False),
            ("relay.example", "relay.example", False),
        ):
            self.assertEqual(allows((), origin, host), expected, (origin, host))

    def test_listed_origins_are_allowed(self):
        listed = ("https://*.example.org", "http://localhost:*", "null")
        for origin, expected in (
            ("https://a.example.org", True),
            ("https://A.EXAMPLE.ORG", True),
            ("https://example.org", False),
            ("http://a.example.org", False),
            ("https://a.example.org.evil.example", False),
            ("http://localhost:3000", True),
            ("null", True),
            ("http://other.example", False),
            ("http://relay.example", True),
            ("https://relay.example", True),
        ):
            self.assertEqual(allows(listed, origin, "relay.example"), expected, origin)

    def test_single_star_allows_any_origin(self):
        self.assertTrue(allows(("*",), "https://evil.example", "relay.example"))

    def test_only_localhost_and_literal_addresses_are_local(self):
        """Any other name could be a DNS rebinding attack."""
        for host, expected in (
            ("localhost:8080", True),
            ("LOCALHOST", True),
            ("app.localhost:1", True),
            ("127.0.0.1:8080", True),
            ("[::1]:8080", True),
            ("[::1]", True),
            ("evil.example:8080", False),
            ("127.0.0.1.evil.example", False),
            ("localhost.evil.example", False),
            ("", False),
            ("[", False),
            (":80", False),
        ):
            self.assertEqual(names_this_machine(host), expected, host)

    @settings(max_examples=200)
    @given(st.text(max_size=30), st.text(max_size=30))
    def test_any_origin_text_gets_a_verdict(self, origin, host):
        if same_host(origin, host):
            self.assertTrue(
                origin.lower()
                .removesuffix(":80")
                .removesuffix(":443")
                .endswith(host.lower().strip().removesuffix(":80").removesuffix(":443"))
            )
