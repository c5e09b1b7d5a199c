"""Tests that a stored session is told when publications that it missed in a Redis outage cannot be fetched."""

from relay.node.redis.missed_channels import MissedChannels
from relay.test.support.clusters.stored_session_case import StoredSessionCase
from relay.test.support.fixtures.mqtt import CONNACK

SESSION_PRESENT = (CONNACK, 1, 0)
NEW_SESSION = (CONNACK, 0, 0)


class TrimmedChannelTests(StoredSessionCase):
    def connack_after_trimming(self, channel):
        self.begin()
        self.subscribe_and_disconnect("ann", node=1)
        MissedChannels(self.all.cores[1].hub, catalog=None, subscriber=None).report_trimmed(("default", channel))
        return self.connected(1, "ann", clean=False).welcome

    def test_subscriber_gets_a_new_session(self):
        self.assertEqual(self.connack_after_trimming("t"), NEW_SESSION)

    def test_other_sessions_continue(self):
        self.assertEqual(self.connack_after_trimming("other"), SESSION_PRESENT)


class PurgedChannelTests(StoredSessionCase):
    def test_subscriber_keeps_its_session(self):
        self.begin()
        self.subscribe_and_disconnect("ann", node=1)
        MissedChannels(self.all.cores[1].hub, catalog=None, subscriber=None)._report_purged(("default", "t"))
        self.assertEqual(self.connected(1, "ann", clean=False).welcome, SESSION_PRESENT)
