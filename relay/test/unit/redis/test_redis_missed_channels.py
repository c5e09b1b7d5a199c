"""Tests who is told when publications that were missed in a Redis outage cannot be fetched."""

from types import SimpleNamespace

from msgspec.structs import replace
from twisted.trial.unittest import SynchronousTestCase

from relay.config import ChannelRule, Config
from relay.config.history import ChannelHistory
from relay.config.sessions import StoredSessions
from relay.node.redis.missed_channels import MissedChannels
from relay.test.support.clusters.reachability import count_notices
from relay.test.support.clusters.stored_session_case import StoredSessionCase
from relay.test.support.fixtures.mqtt import CONNACK
from relay.test.support.fixtures.queue import QueueCore
from relay.wire import kinds

SESSION_PRESENT = (CONNACK, 1, 0)


class TrimmedChannelTests(StoredSessionCase):
    def connack_after_trimming(self, channel):
        self.begin()
        for core in self.all.cores.values():
            core.hub.reconfigure(replace(core.hub.config, stored_sessions=StoredSessions(discard_after_gap=True)))
        self.subscribe_and_disconnect("ann", node=1)
        MissedChannels(self.all.cores[1].hub, catalog=None, subscriber=None).report_trimmed(("default", channel))
        return self.connected(1, "ann", clean=False).welcome

    def test_subscriber_keeps_its_session_because_the_journal_has_its_messages(self):
        self.assertEqual(self.connack_after_trimming("t"), SESSION_PRESENT)

    def test_other_sessions_continue(self):
        self.assertEqual(self.connack_after_trimming("other"), SESSION_PRESENT)


class SubscriberByNameTests(SynchronousTestCase):
    """The subscriber gets a notice, and its session continues with what is left."""

    def setUp(self):
        core = QueueCore(config=Config(channels=(ChannelRule(pattern="t", history=ChannelHistory()),)))
        self.core = core
        self.ann = core.connect("ann")
        self.ann.send(kinds.SUBSCRIBE, "t")
        (self.session,) = core.hub.sessions.values()
        self.missed = MissedChannels(core.hub, catalog=None, subscriber=None)

    def notices(self):
        self.core.pass_time(0.1)
        return count_notices(self.ann)

    def check_first_page(self, trimmed_after_ms):
        trimmed_ms = self.session.subscriptions["t"].since + trimmed_after_ms
        page = SimpleNamespace(publications=[], first=3, last=2, trimmed_ms=trimmed_ms)
        self.missed.check_first_page(("default", "t"), page)

    def test_loss_in_a_known_channel_is_reported(self):
        self.missed.report_trimmed(("default", "t"))
        self.assertEqual((self.notices(), self.session.ended), (1, False))

    def test_loss_before_the_first_event_is_reported(self):
        self.check_first_page(trimmed_after_ms=1)
        self.assertEqual((self.notices(), self.session.ended), (1, False))

    def test_trimming_of_earlier_publications_is_no_loss(self):
        self.check_first_page(trimmed_after_ms=-1)
        self.assertEqual(self.notices(), 0)
