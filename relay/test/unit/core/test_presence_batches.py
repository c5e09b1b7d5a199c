"""Tests for presence in large channels: batched events, and the cached member list."""

from __future__ import annotations

import json

from twisted.trial.unittest import SynchronousTestCase

from relay.config import Config, Limits
from relay.core.channels.event_filters import deliver_locally
from relay.core.presence import batches as presence_batches
from relay.core.presence.batches import DELAY_S_MAX, WATCHERS_MIN
from relay.core.sessions.message_batch import MessageBatch
from relay.test.support.fixtures.core import Core, FakeClient
from relay.test.support.fixtures.listener import ListenerHarness, binary_stream
from relay.test.support.fixtures.presence import WATCHED
from relay.wire import kinds
from relay.wire.binary import encode_frame, encode_stream
from relay.wire.handshake import Member, read, write
from relay.wire.message import Message


def changes(client):
    """Return a client's new presence events as (kind, user)."""
    events = client.receive(kinds.JOINED, kinds.LEFT, kinds.UPDATED)
    return [(kinds.KINDS[event.kind], read(event, Member).user) for event in events]


class LargeRoomTestCase(SynchronousTestCase):
    def setUp(self):
        self.core = Core()
        self.watchers = [self.join(f"u{number}") for number in range(WATCHERS_MIN)]
        self.watcher = self.watchers[0]
        self.discard_events()

    def join(self, user, **options):
        client = self.core.connect(user)
        client.send(kinds.SUBSCRIBE, "room", WATCHED | options)
        return client

    def wait_for_batch(self):
        self.core.pass_time(DELAY_S_MAX)

    def discard_events(self):
        self.wait_for_batch()
        for watcher in self.watchers:
            watcher.receive()


class PublicationOrderTests(LargeRoomTestCase):
    def received_kinds(self):
        return [message.kind for message in self.watcher.receive()]

    def test_join_precedes_the_members_publication(self):
        self.join("ann").send(kinds.PUBLISH, "room")
        self.wait_for_batch()
        self.assertEqual(self.received_kinds(), [kinds.JOINED, kinds.EVENT])

    def test_join_precedes_a_publication_from_a_listener(self):
        listener = ListenerHarness()
        listener.listener_context.gate = self.core.gate
        join_hall = binary_stream(write(kinds.HELLO, {}), write(kinds.SUBSCRIBE, {}, seq=1, name="hall"))
        listener.connect().feed(join_hall)
        for watcher in self.watchers:
            watcher.send(kinds.SUBSCRIBE, "hall", WATCHED)
        self.discard_events()

        newcomer = listener.connect()
        newcomer.feed(join_hall)
        newcomer.feed(encode_stream(write(kinds.PUBLISH, {}, name="hall")))
        self.assertEqual(self.received_kinds(), [kinds.JOINED, kinds.EVENT])

    def test_join_precedes_a_publication_from_another_node(self):
        realm = self.watcher.connection.session.realm
        sender = {kinds.FROM_SESSION: "remote"}
        self.core.router.presence.notify_watchers(realm, Message(kinds.JOINED, "room", fields=sender))
        deliver_locally(self.core.hub, realm, Message(kinds.EVENT, "room", fields=sender), skip=None, policy=None)
        self.assertEqual(self.received_kinds(), [kinds.JOINED, kinds.EVENT])

    def test_known_members_publication_leaves_the_batch_waiting(self):
        self.join("ann")
        self.watchers[1].send(kinds.PUBLISH, "room")
        self.assertEqual(self.received_kinds(), [kinds.EVENT])

    def test_publications_are_not_inspected_after_the_batch(self):
        self.join("ann")
        self.join("bob")
        self.wait_for_batch()
        self.assertEqual(self.watcher.connection.session.realm.selective_count, 0)


class BatchTests(LargeRoomTestCase):
    def test_events_arrive_later_and_in_order(self):
        self.join("ann").send(kinds.UNSUBSCRIBE, "room")
        self.assertEqual(changes(self.watcher), [])
        self.wait_for_batch()
        for watcher in self.watchers:
            self.assertEqual(changes(watcher), [("joined", "ann"), ("left", "ann")])

    def test_batch_has_the_bytes_of_the_single_frames(self):
        listener = ListenerHarness()
        listener.listener_context.gate = self.core.gate
        transport = listener.connect()
        transport.feed(binary_stream(write(kinds.HELLO, {}), write(kinds.SUBSCRIBE, WATCHED, seq=1, name="room")))
        self.discard_events()
        listener.turn()
        transport.clear()

        self.join("ann")
        self.join("bob")
        self.wait_for_batch()
        listener.turn()
        first, second = self.watcher.receive()
        self.assertEqual(transport.take(), encode_stream(first) + encode_stream(second))

    def test_new_watcher_gets_only_later_events(self):
        self.join("ann")
        bob = self.join("bob")
        self.join("eve")
        self.wait_for_batch()
        self.assertEqual(changes(bob), [("joined", "eve")])

    def test_new_members_share_all_batches_but_their_first(self):
        self.patch(presence_batches, "MESSAGES_MAX", 5)
        batch_sizes = []

        def count_batch(events, cache):
            batch_sizes.append(len(events))
            return MessageBatch(events, cache)

        self.patch(presence_batches, "MessageBatch", count_batch)
        users = [f"new{number}" for number in range(40)]
        members = [self.join(user) for user in users]
        self.wait_for_batch()
        self.assertEqual(sum(batch_sizes), (5 + 4 + 3 + 2 + 1) * 40 // 5)
        for number, member in enumerate([self.watcher, *members]):
            self.assertEqual(changes(member), [("joined", user) for user in users[number:]])

    def test_sent_batches_are_not_kept(self):
        self.join("ann")
        backlog = self.watcher.connection.session.realm.channels["room"].join_backlog
        self.wait_for_batch()
        self.assertEqual(backlog._batches, {})

    def test_event_is_encoded_once_for_overlapping_batches(self):
        self.join("ann")
        bob = self.join("bob")
        self.join("eve")
        encoded = []

        def encode(message):
            encoded.append(message)
            return encode_frame(message)

        for session in self.core.hub.sessions.values():
            session.peer.encode = encode
        self.wait_for_batch()
        self.assertEqual([read(event, Member).user for event in encoded], ["ann", "bob", "eve"])
        self.assertEqual(changes(bob), [("joined", "eve")])

    def test_former_watcher_gets_no_events(self):
        self.join("ann")
        self.watcher.send(kinds.UNSUBSCRIBE, "room")
        self.wait_for_batch()
        self.assertEqual(changes(self.watcher), [])

    def test_member_gets_no_events_about_itself(self):
        self.join("ann")
        self.core.sessions.bind(self.watcher.connection.session, "renamed")
        self.wait_for_batch()
        self.assertEqual(changes(self.watcher), [("joined", "ann")])

    def test_events_precede_a_list_that_includes_them(self):
        for request in (kinds.PRESENCE, kinds.SUBSCRIBE):
            self.join("ann")
            self.watcher.send(request, "room", WATCHED)
            self.assertEqual([message.kind for message in self.watcher.receive()], [kinds.JOINED, kinds.REPLY])

    def test_update_does_not_overtake_the_join(self):
        watcher = self.join("eve", updates=True)
        self.join("ann").send(kinds.SUBSCRIBE, "room", {"info": "away"})
        self.assertEqual(changes(watcher), [("joined", "ann"), ("updated", "ann")])

    def test_watcher_of_channel_and_pattern_gets_one_event(self):
        self.watcher.send(kinds.SUBSCRIBE, "*", WATCHED)
        self.join("ann")
        self.wait_for_batch()
        self.assertEqual(changes(self.watcher), [("joined", "ann")])

    def test_resumed_watcher_gets_the_batches_that_it_missed(self):
        first = FakeClient(self.core)
        welcome = first.hello(features=["resume"])
        first.send(kinds.SUBSCRIBE, "room", WATCHED)
        first.disconnect()
        self.join("ann")
        self.wait_for_batch()

        second = FakeClient(self.core)
        second.hello(resume={"session": welcome.session, "secret": welcome.secret, "received": 1})
        self.assertEqual(changes(second), [("joined", "ann")])

    def test_long_backlog_is_sent_without_waiting(self):
        self.patch(presence_batches, "BACKLOG_EVENTS_MAX", 2)
        for user in ("ann", "bob", "eve"):
            self.join(user)
        self.assertEqual(len(changes(self.watcher)), 3)


class CachedListTests(LargeRoomTestCase):
    def assert_list_is_current(self):
        """Compare the cached list in a subscribe reply with the uncached one of a presence request."""
        client = self.join("newcomer")
        cached = json.loads(client.reply_to(client.seq).body)
        current = json.loads(client.reply_to(client.send(kinds.PRESENCE, "room")).body)
        self.assertEqual((cached["count"], cached["presence"]), (current["count"], current["members"]))

    def test_changed_info(self):
        self.watcher.send(kinds.SUBSCRIBE, "room", {"info": "away"})
        self.assert_list_is_current()

    def test_changed_user(self):
        self.core.sessions.bind(self.watcher.connection.session, "renamed")
        self.assert_list_is_current()

    def test_offline_member(self):
        self.core.router.presence.hide(self.watcher.connection.session, away_s=60)
        self.assert_list_is_current()

    def test_returned_member(self):
        self.core.router.presence.hide(self.watcher.connection.session, away_s=60)
        self.core.router.presence.unhide(self.watcher.connection.session)
        self.assert_list_is_current()

    def test_list_limit(self):
        self.core.hub.reconfigure(Config(limits=Limits(presence_list_max=7)))
        self.assert_list_is_current()

    def test_frame_limit(self):
        self.core.hub.reconfigure(Config(limits=Limits(frame_bytes_max=1024)))
        self.assert_list_is_current()
