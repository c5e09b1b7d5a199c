"""Tests for the log messages about cluster links (``relay.cluster.links.link_log``)."""

from __future__ import annotations

from twisted.internet.task import Clock
from twisted.trial.unittest import SynchronousTestCase

from relay.cluster.links.link_log import INBOUND_HOSTS_MAX, NODES_MAX, LinkLog
from relay.errors import RemoteProtocolError
from relay.test.support.fixtures.links import capture_log_lines


class LinesTests(SynchronousTestCase):
    def setUp(self) -> None:
        self.clock = Clock()
        self.link_log = LinkLog(self.clock, 60.0)

    def test_unknown_peers_are_logged_at_limited_rate(self):
        lines = capture_log_lines(self)
        link_log = self.link_log
        for number in range(1000):
            link_log.inbound_refused(f"h{number}", RemoteProtocolError("why"))
        self.assertEqual(len(lines), INBOUND_HOSTS_MAX)

        link_log.refused(2, "h2", RemoteProtocolError("why"))
        link_log.log_summaries()
        self.assertEqual(
            lines[INBOUND_HOSTS_MAX:],
            [
                "cluster link with h2 refused: link to node 2: why",
                f"{1000 - INBOUND_HOSTS_MAX} more messages about refused cluster links were suppressed",
            ],
        )
        self.assertEqual(len(link_log._inbound_throttle._logged_at), INBOUND_HOSTS_MAX)

        self.clock.advance(60)
        link_log.log_summaries()
        for number in range(5):
            link_log.inbound_refused(f"h{number}", RemoteProtocolError("why"))
        self.assertEqual(len(lines), INBOUND_HOSTS_MAX + 2 + 5)

        for number in range(NODES_MAX + 10):
            link_log.refused(number, "h", RemoteProtocolError("why"))
        self.assertEqual(len(link_log._node_throttle._logged_at), NODES_MAX)

    def test_flapping_link_is_summarized(self):
        lines = capture_log_lines(self)
        link_log = self.link_log
        for _ in range(50):
            link_log.changed(2, is_up=True)
            link_log.changed(2, is_up=False)
        link_log.changed(2, is_up=True)
        link_log.log_summaries()
        self.assertEqual(lines, ["linked to node 2", "the link to node 2 is down"])

        self.clock.advance(60)
        link_log.log_summaries()
        link_log.log_summaries()
        self.assertEqual(lines[2:], ["the link to node 2 went up or down 99 more times, and is up"])

        link_log.changed(2, is_up=False)
        self.assertEqual(lines[3:], ["the link to node 2 is down"])
