"""Tests for QUIC with quic-go's client, using the cases of ``python -m relay.test.interop quic``. They need Go."""

from __future__ import annotations

from twisted.trial.unittest import SynchronousTestCase

from relay.test.campaigns.quic_spoofed import campaign
from relay.test.interop import quic_go
from relay.test.support.requirements import require


class PeerTests(SynchronousTestCase):
    def test_quic_go_interoperates(self):
        require("go")
        outcomes = list(quic_go.outcomes(300_000))
        self.assertEqual([(row.what, summary) for row, summary, right in outcomes if not right], [])
        self.assertEqual(len(outcomes), len(quic_go.ROWS))


class SpoofedTests(SynchronousTestCase):
    """A short run of ``python -m relay.test.campaigns.quic_spoofed``."""

    def test_spoofed_datagrams_create_no_session(self):
        """They also create little state, and are amplified at most threefold."""
        for retry in ("load", "always"):
            figures = campaign(5000, retry)
            self.assertTrue(figures["ok"], figures)
