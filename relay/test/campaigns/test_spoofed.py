"""A short run of the ``spoofed`` campaign, which checks that spoofed datagrams cause no amplification or state."""

from __future__ import annotations

from twisted.trial.unittest import SynchronousTestCase

from relay.test.campaigns.spoofed import TARGETS, campaign


class SpoofedTrafficTests(SynchronousTestCase):
    """Tests for datagrams with spoofed source addresses."""

    def test_spoofed_traffic_is_bounded_on_every_transport(self):
        """No address receives more than three times the bytes that it sent, and the number of sessions is bounded.

        Transports that validate the address or authenticate the datagram create no session at all.
        """
        for name in TARGETS:
            figures = campaign(name, 6_000)
            self.assertTrue(figures["ok"], figures)
