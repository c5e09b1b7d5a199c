"""The operation ``channel.follow``, on a whole node."""

import attrs
from twisted.internet.defer import ensureDeferred

from relay import errors
from relay.admin.auth import caller_for, hash_of
from relay.admin.dispatcher import Caller
from relay.admin.schema.channels import FOLLOW_CHANNEL, FollowChannel
from relay.config.auth import Permit
from relay.core.permissions import permissions_for
from relay.node.admin import AdminService
from relay.node.core import CoreService
from relay.node.in_process import following
from relay.test.support.fixtures.in_process import InProcessCase

KEY = {"name": "viewer", "role": "read", "hash": hash_of("a key")}
OPERATOR = Caller(name="operator")
LIMITED = Caller(name="limited", name_permissions=permissions_for(Permit(subscribe=("news.*",)), ""))


class FollowTests(InProcessCase):
    def setUp(self):
        self.start()
        self.publisher = self.connect(user="ann")

    def follow(self, channel, caller=OPERATOR):
        dispatcher = self.service.parts[CoreService].dispatcher
        stream = dispatcher.start_stream(FOLLOW_CHANNEL, FollowChannel(channel=channel), caller)
        self.addCleanup(lambda: self.wait(stream.aclose()))
        self.assertTrue(self.wait(anext(stream)).subscribed)
        return stream

    def publish(self, channel, value):
        self.wait(self.publisher.publish(channel, value))
        self.settle()

    def test_event_has_its_channel_sender_and_body(self):
        stream = self.follow("news.*", LIMITED)
        self.publish("news.sport", {"goals": 2**60})
        event = self.wait(anext(stream))
        self.assertEqual((event.channel, event.user, event.body), ("news.sport", "ann", {"goals": 2**60}))

    def test_follower_is_not_a_member(self):
        kinds = []
        self.wait(self.publisher.subscribe("room", lambda event: kinds.append(event.kind), presence=True))
        self.follow("room")
        self.settle()
        self.assertEqual((kinds, self.wait(self.publisher.presence("room")).count), ([], 1))

    def test_follower_does_not_occupy_a_channel(self):
        kinds = []
        self.wait(self.publisher.subscribe("room.*", lambda event: kinds.append(event.kind), presence=True))
        self.wait(self.follow("room.1").aclose())
        self.settle()
        self.assertEqual(kinds, [])

    def test_names_that_the_key_lacks_are_refused(self):
        for channel in ("salaries", "**", "news.**", "$SYS.**"):
            self.assertRaises(errors.Denied, self.follow, channel, LIMITED)

    def test_shared_subscription_is_refused_because_it_would_take_messages_from_its_members(self):
        self.assertRaises(errors.Denied, self.follow, "$group.workers.news.*")

    def test_tenant_gets_only_the_events_of_its_realm(self):
        stream = self.follow("**", Caller(name="tenant", realm="acme"))
        self.publish("news", "of another realm")
        self.wait(self.connect(realm="acme").publish("news", "its own"))
        self.assertEqual(self.wait(anext(stream)).text, "its own")

    def test_slow_reader_is_told_how_many_it_missed(self):
        self.patch(following, "UNSENT_MAX", 2)
        stream = self.follow("news")
        for number in range(5):
            self.publish("news", number)
        events = [self.wait(anext(stream)) for _ in range(2)]
        self.assertEqual([(event.skipped, event.body) for event in events], [(3, 3), (0, 4)])

    def test_unread_bytes_are_limited(self):
        self.patch(following, "UNSENT_BYTES_MAX", 1000)
        stream = self.follow("news")
        for _ in range(3):
            self.publish("news", bytes(2000))
        self.assertEqual(self.wait(anext(stream)).skipped, 2)

    def test_cancelling_ends_the_session(self):
        waiting = ensureDeferred(self.read(self.follow("news")))
        waiting.cancel()
        self.failureResultOf(waiting)
        self.wait_until(lambda: len(self.hub.sessions) == 1)

    async def read(self, stream):
        return await anext(stream)

    def test_number_of_streams_is_limited_for_each_realm(self):
        self.patch(following, "STREAMS_PER_REALM_MAX", 1)
        first = self.follow("news")
        self.assertRaises(errors.LimitExceeded, self.follow, "news")
        self.follow("news", Caller(name="tenant", realm="acme"))
        self.wait(first.aclose())
        self.follow("news")

    def test_stream_ends_with_the_node(self):
        stream = self.follow("news")
        self.stop()
        self.assertRaises(errors.Unavailable, self.wait, anext(stream))


class CredentialTests(InProcessCase):
    """The stream as the HTTP and gRPC APIs serve it."""

    def follow(self, expires_in_s=None):
        self.start(api={"keys": [KEY]})
        caller = caller_for("key viewer", self.hub.config.api.keys[0], KEY["hash"].encode())
        if expires_in_s is not None:
            caller = attrs.evolve(caller, expires_at=self.hub.unix_time() + expires_in_s)
        dispatcher = self.service.parts[CoreService].dispatcher
        events = dispatcher.start_stream(FOLLOW_CHANNEL, FollowChannel(channel="news"), caller)
        self.stream = self.service.parts[AdminService].api.keys.while_valid(caller, events)
        self.wait(anext(self.stream))

    def assert_ends_before_the_next_event(self, error_class):
        self.wait(self.node.publish("news", "too late"))
        self.assertRaises(error_class, self.wait, anext(self.stream))
        self.wait_until(lambda: not self.hub.sessions)

    def test_revoked_key(self):
        self.follow()
        self.reload(api={"keys": []})
        self.assert_ends_before_the_next_event(errors.Unauthenticated)

    def test_key_that_loses_its_role(self):
        self.follow()
        self.reload(api={"keys": [KEY | {"role": "publish"}]})
        self.assert_ends_before_the_next_event(errors.Unauthenticated)

    def test_expired_login(self):
        self.follow(expires_in_s=3600)
        self.patch(self.service.parts[AdminService].api.keys, "_wall", lambda: self.hub.unix_time() + 3600)
        self.assert_ends_before_the_next_event(errors.Expired)
