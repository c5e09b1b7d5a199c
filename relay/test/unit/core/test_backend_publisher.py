"""Tests of how many publications a back end may start together without risking their order."""

import attrs
from twisted.trial.unittest import SynchronousTestCase

from relay import errors
from relay.admin.dispatcher import Caller
from relay.config import ChannelHistory, ChannelRule, Config, Limits
from relay.core.channels import backend_publisher, histories
from relay.test.support.fixtures.core import Core
from relay.test.support.fixtures.last_values import FakeLastValueStore, core_with_last_values, following_core
from relay.wire import kinds
from relay.wire._publish_fields import FROM_BROKER
from relay.wire.message import Message

RULES = (
    ChannelRule(pattern="kept.*", history=ChannelHistory()),
    ChannelRule(pattern="durable.*", history=ChannelHistory(kind="durable")),
)
CALLER = Caller(name="test")


class OrderTests(SynchronousTestCase):
    def setUp(self):
        self.core = Core(Config(channels=RULES))
        self.subscriber = self.core.connect("ann")
        self.subscriber.send(kinds.SUBSCRIBE, "**")

    def start(self, *channels):
        messages = [Message(kinds.PUBLISH, channel, b"1") for channel in channels]
        return list(self.core.router.backend_publisher.publish_in_order(CALLER, messages))

    def delivered(self):
        self.core.store()
        return [event.name for event in self.subscriber.receive(kinds.EVENT)]

    def test_immediate_publications_all_start(self):
        self.start("news", "kept.a", "sport")
        self.assertEqual(self.delivered(), ["news", "kept.a", "sport"])

    def test_stored_publications_follow_each_other_in_one_batch(self):
        receipts = self.start("news", "durable.a", "durable.b", "durable.a")
        self.core.store()
        self.assertEqual([append._follows for append in self.core.durable.appended], [False, True, True])
        self.assertEqual(self.core.durable.batches, [3])
        self.assertEqual([self.successResultOf(receipt)[kinds.OFFSET] for receipt in receipts[1:]], [1, 1, 2])

    def test_immediate_publication_does_not_overtake_a_stored_one(self):
        for channel in ("news", "kept.a"):
            self.start("durable.a", channel)
            self.assertEqual(self.delivered(), ["durable.a"])

    def test_store_that_cannot_keep_the_order_gets_one_at_a_time(self):
        stores = self.core.hub.stores
        stores.histories["durable"] = attrs.evolve(stores.histories["durable"], keeps_order=lambda: False)
        self.start("durable.a", "durable.a")
        self.assertEqual(self.delivered(), ["durable.a"])

    def test_nothing_starts_after_a_rejection(self):
        self.assertRaises(errors.Denied, self.start, "news", "$reserved", "sport")
        self.assertEqual(self.delivered(), ["news"])

    def test_large_audience_ends_the_batch(self):
        self.patch(backend_publisher, "DELIVERIES_PER_BATCH", 2)
        self.assertEqual(len(self.start(*["news"] * 5)), 2)
        self.assertEqual(len(self.start(*["durable.a"] * 5)), 2)

    def test_publications_that_follow_each_other_are_not_divided(self):
        self.patch(histories, "DELIVERIES_PER_BATCH", 1)
        self.start("durable.a", "durable.a", "durable.a")
        self.core.clock.advance(0)
        self.assertEqual(self.core.durable.batches, [3])


class LastValueTests(SynchronousTestCase):
    def setUp(self):
        self.disk = FakeLastValueStore()
        self.core = core_with_last_values(self.disk)

    def start(self, *channels, body=b"1"):
        messages = [Message(kinds.PUBLISH, channel, body) for channel in channels]
        receipts = list(self.core.router.backend_publisher.publish_in_order(CALLER, messages))
        self.core.clock.advance(0)
        return receipts

    def test_values_share_one_write_and_its_failure(self):
        receipts = self.start("pos.a", "pos.b", "pos.c")
        self.assertEqual([len(batch) for batch, _ in self.disk.waiting], [3])
        self.disk.complete_writes(errors.Full("no room"))
        for receipt in receipts:
            self.failureResultOf(receipt, errors.Full)

    def test_other_publication_does_not_overtake_a_value(self):
        for channel in ("news", "mem.a", "disk.a"):
            self.assertEqual(len(self.start("pos.a", channel, "pos.b")), 1)

    def test_deletions_start_alone(self):
        self.assertEqual(len(self.start("pos.a", "pos.b", body=b"")), 1)

    def test_values_start_alone_if_the_store_can_refuse_some_of_a_write(self):
        self.core = following_core(self.disk)
        self.assertEqual(len(self.start("pos.a", "pos.b")), 1)

    def test_values_start_alone_if_a_shared_subscription_could_fail_one(self):
        self.core.hub.may_have_shared_subscriptions = True
        self.assertEqual(len(self.start("pos.a", "pos.b")), 1)


class SessionReuseTests(SynchronousTestCase):
    def setUp(self):
        self.core = Core(Config(channels=RULES))
        self.publish = self.core.router.backend_publisher.publish

    def test_each_caller_publishes_in_its_own_realm(self):
        subscriber = self.core.connect("ann", realm="shop")
        subscriber.send(kinds.SUBSCRIBE, "news")
        replies = [self.publish(Caller(name="", realm=realm), Message(kinds.PUBLISH, "news")) for realm in ("shop", "")]
        self.assertEqual([reply[kinds.REACHED] for reply in replies], [1, 0])

    def test_late_reply_to_an_earlier_request_is_ignored(self):
        self.publish(CALLER, earlier := Message(kinds.PUBLISH, "news"))
        [session] = self.core.router.backend_publisher._idle_sessions
        receipt = self.publish(CALLER, Message(kinds.PUBLISH, "durable.a"))
        self.core.hub.send_error(session, earlier, errors.Unavailable("late"))
        self.assertNoResult(receipt)


class DeliveryLimitTests(SynchronousTestCase):
    def publish_many(self, **options):
        core = Core(Config(limits=Limits(realm_deliveries_per_s_max=1)))
        core.connect("ann").send(kinds.SUBSCRIBE, "news")
        for _ in range(100):
            reply = core.router.backend_publisher.publish(CALLER, Message(kinds.PUBLISH, "news", **options))
        return reply

    def test_api_caller_is_limited(self):
        self.assertRaises(errors.LimitExceeded, self.publish_many)

    def test_broker_is_not_limited(self):
        self.assertEqual(self.publish_many(fields={FROM_BROKER: True}), {kinds.REACHED: 1})


class SenderTests(SynchronousTestCase):
    def test_event_from_broker_has_no_sender(self):
        """Sinks rely on this to avoid loops, and to keep a broker's messages out of the clients' share of an outbox."""
        core = Core(Config(channels=RULES))
        senders = []
        core.router.channels.shared_subscriptions.tap(lambda realm, event: senders.append(event.sender))
        for channel in ("news", "kept.a", "durable.a"):
            core.router.backend_publisher.publish(CALLER, Message(kinds.PUBLISH, channel, fields={FROM_BROKER: True}))
        core.store()
        self.assertEqual(senders, [None, None, None])
