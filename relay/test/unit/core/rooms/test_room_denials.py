"""Tests ``{room}`` in the ``deny``, ``as_subscriber`` and ``user_channels`` lists of permissions."""

import msgspec

from relay.config.auth import Permit
from relay.core.identity import Identity
from relay.core.permissions import permissions_for
from relay.test.support.fixtures.rooms import RoomCase
from relay.wire import kinds

OWN = "chat.game.a"
OTHER = "chat.game.b"
OPEN = {"call": ["**"], "publish": ["**"], "subscribe": ["**"]}
NO_PUBLISHING = {"deny": {"publish": ["chat.{room}"]}}
NO_SUBSCRIBING = {"deny": {"subscribe": ["chat.{room}"]}}


class RoomDenialTests(RoomCase):
    def connect(self, changes, **options):
        self.start(permit=msgspec.convert(OPEN | changes, Permit), **options)
        self.ann = self.player("ann")

    def join(self):
        """Return as soon as the join is answered."""
        self.seat = self.ann.call("join", room="game.a", create=True)

    def error_of(self, kind, name, body=b""):
        client = self.ann.client
        return client.reply_to(client.send(kind, name, body)).get(kinds.ERROR_NAME)

    def refresh(self, changes):
        permissions = permissions_for(msgspec.convert(OPEN | changes, Permit), "ann")
        self.nodes[-1].core.identify = lambda hello, peer: Identity("ann", "default", permissions, "test")
        self.assertIsNone(self.error_of(kinds.REFRESH, "", {"token": "new"}))

    def ended_subscriptions(self):
        return [message.name for message in self.ann.client.receive(kinds.UNSUBSCRIBE)]

    def test_subscriber_may_publish_only_in_its_room(self):
        self.connect({"publish": [], "as_subscriber": {"publish": ["chat.{room}"]}})
        self.join()
        self.assertEqual([self.error_of(kinds.SUBSCRIBE, name) for name in (OWN, OTHER)], [None, None])
        self.assertEqual([self.error_of(kinds.PUBLISH, name) for name in (OWN, OTHER)], [None, "denied"])

    def test_subscriber_stops_watching_when_it_leaves_the_room(self):
        self.connect({"as_subscriber": {"presence": ["chat.{room}"]}})
        self.join()
        self.assertIsNone(self.error_of(kinds.SUBSCRIBE, OWN, {"presence": True}))
        self.ann.call("leave", room="game.a", member=self.seat["member"])
        self.assertEqual(self.ended_subscriptions(), [OWN])

    def test_only_the_own_room_is_denied(self):
        self.connect(NO_PUBLISHING)
        self.join()
        self.assertEqual([self.error_of(kinds.PUBLISH, name) for name in (OWN, OTHER)], ["denied", None])

    def test_denial_lasts_from_joining_to_leaving(self):
        self.connect(NO_PUBLISHING)
        self.assertIsNone(self.error_of(kinds.PUBLISH, OWN))
        self.join()
        self.assertEqual(self.error_of(kinds.PUBLISH, OWN), "denied")
        self.ann.call("leave", room="game.a", member=self.seat["member"])
        self.assertIsNone(self.error_of(kinds.PUBLISH, OWN))

    def test_subscriber_is_denied_too(self):
        self.connect(NO_PUBLISHING | {"publish": [], "as_subscriber": {"publish": ["chat.**"]}})
        self.join()
        for name in (OWN, OTHER):
            self.ann.client.send(kinds.SUBSCRIBE, name)
        self.assertEqual([self.error_of(kinds.PUBLISH, name) for name in (OWN, OTHER)], ["denied", None])

    def test_subscription_is_denied(self):
        self.connect(NO_SUBSCRIBING)
        self.join()
        self.assertEqual([self.error_of(kinds.SUBSCRIBE, name) for name in (OWN, OTHER)], ["denied", None])

    def test_earlier_subscriptions_end(self):
        self.connect(NO_SUBSCRIBING)
        for name in (OWN, OTHER, f"$group.g.{OWN}"):
            self.assertIsNone(self.error_of(kinds.SUBSCRIBE, name))
        self.join()
        self.assertEqual(self.ended_subscriptions(), [OWN, f"$group.g.{OWN}"])

    def test_earlier_pattern_skips_the_room(self):
        self.connect(NO_SUBSCRIBING)
        self.ann.client.send(kinds.SUBSCRIBE, "chat.game.*")
        self.join()
        bob = self.player("bob")
        for name in (OWN, OTHER):
            bob.client.send(kinds.PUBLISH, name, b"x")
        self.assertEqual([event.name for event in self.ann.client.receive(kinds.EVENT)], [OTHER])

    def test_user_channel_of_the_room_is_closed_to_other_players(self):
        self.connect({"subscribe": ["chat.{room}.*"], "user_channels": ["chat.{room}.*"]})
        self.join()
        names = (f"{OWN}.team#ann,bob", f"{OWN}.team#bob,eve", f"{OWN}.*")
        self.assertEqual([self.error_of(kinds.SUBSCRIBE, name) for name in names], [None, "denied", "denied"])

    def test_earlier_subscriptions_to_user_channels_of_others_end(self):
        self.connect({"user_channels": ["chat.{room}.*"]})
        for name in (f"{OWN}.team#ann", f"{OWN}.team#bob", f"{OWN}.*"):
            self.assertIsNone(self.error_of(kinds.SUBSCRIBE, name))
        self.join()
        self.assertEqual(self.ended_subscriptions(), [f"{OWN}.team#bob", f"{OWN}.*"])

    def test_token_that_arrives_after_the_join(self):
        self.connect({})
        self.join()
        self.ann.client.send(kinds.SUBSCRIBE, OWN)
        self.refresh(NO_SUBSCRIBING)
        self.assertEqual(self.ended_subscriptions(), [OWN])


class FarRoomDenialTests(RoomDenialTests):
    """Repeats the tests with the room on another node."""

    count = 3

    def join(self):
        self.nodes[-1].draining = True
        super().join()
        self.assertNotEqual(self.homes(), [self.count])
