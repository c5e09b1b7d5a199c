"""Tests for the log messages about cluster links (``relay.cluster.links.link_log``)."""

from __future__ import annotations

from twisted.internet.task import Clock
from twisted.trial.unittest import SynchronousTestCase

from relay.cluster.links.link_log import INBOUND_HOSTS_MAX, NODES_MAX, LinkLog
from relay.errors import RemoteProtocolError
from relay.test.support.fixtures.links import lines_said


class LinesTests(SynchronousTestCase):
    """Lines, and those that are left out."""

    def setUp(self) -> None:
        self.clock = Clock()
        self.said = LinkLog(self.clock, 60.0)

    def test_unknown_peers_are_logged_at_limited_rate(self):
        """Strangers of many addresses have so many lines in a while, and one that says how many were left out."""
        lines = lines_said(self)
        said = self.said
        for number in range(1000):
            said.inbound_refused(f"h{number}", RemoteProtocolError("why"))
        self.assertEqual(len(lines), INBOUND_HOSTS_MAX)
        said.refused(2, "h2", RemoteProtocolError("why"))
        said.log_summaries()
        self.assertEqual(
            lines[INBOUND_HOSTS_MAX:],
            [
                "cluster link with h2 refused: link to node 2: why",
                f"{1000 - INBOUND_HOSTS_MAX} more messages about refused cluster links were suppressed",
            ],
        )
        self.assertEqual(len(said._inbound_throttle._logged_at), INBOUND_HOSTS_MAX)
        self.clock.advance(60)
        said.log_summaries()
        for number in range(5):
            said.inbound_refused(f"h{number}", RemoteProtocolError("why"))
        self.assertEqual(len(lines), INBOUND_HOSTS_MAX + 2 + 5)
        for number in range(NODES_MAX + 10):
            said.refused(number, "h", RemoteProtocolError("why"))
        self.assertEqual(len(said._nodes._logged_at), NODES_MAX)

    def test_flapping_link_is_summarized(self):
        """A link that comes and goes has a line for either, and then one for all that happened since."""
        lines = lines_said(self)
        said = self.said
        for _ in range(50):
            said.changed(2, is_up=True)
            said.changed(2, is_up=False)
        said.changed(2, is_up=True)
        said.log_summaries()
        self.assertEqual(lines, ["linked to node 2", "the link to node 2 is down"])
        self.clock.advance(60)
        said.log_summaries()
        said.log_summaries()
        self.assertEqual(lines[2:], ["the link to node 2 went up or down 99 more times, and is up"])
        said.changed(2, is_up=False)
        self.assertEqual(lines[3:], ["the link to node 2 is down"])
