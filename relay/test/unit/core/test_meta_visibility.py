"""Tests that WAMP's meta API shows no more than presence does."""

from __future__ import annotations

import json

import attrs
from msgspec.structs import replace

from relay.config.auth import Procedures
from relay.core.wamp.meta_api import add_procedures
from relay.dialects.wamp.uris import wamp_id_of
from relay.test.support.fixtures.channel_access import ChannelAccessCase
from relay.wire import kinds

CHANNELS = ("room.1", "room.staff", "dm.chat#ann", "private.1", "quiet", "%24answer.secret")
USER = {"call": ["**"], "subscribe": ["**"], "user_channels": ["dm.*"], "deny": {"subscribe": ["room.staff"]}}
ROOM_ID = wamp_id_of("exact room.1")


class MetaVisibilityTests(ChannelAccessCase):
    def setUp(self):
        super().setUp()
        add_procedures(self.core.hub, self.core.router)
        self.ann = self.connect("ann")
        self.ann_id = wamp_id_of(self.ann.connection.session.id)
        for channel in CHANNELS:
            self.enter(self.ann, channel)

    def log_in(self, **permissions):
        self.eve = self.connect("eve", USER | permissions)

    def call(self, procedure, *args):
        """Return the result of Eve's call, or None if it fails."""
        seq = self.eve.send(kinds.PULL, f"$wamp.{procedure}", {"args": args}, codec=kinds.WAMP)
        reply = self.eve.reply_to(seq)
        return json.loads(reply.body) if reply.kind == kinds.REPLY else None

    def listed(self):
        return [self.call("subscription.get", id_)["uri"] for id_ in self.call("subscription.list")["exact"]]

    def answers_about_the_room(self):
        by_uri = [self.call(f"subscription.{name}", "room.1") for name in ("lookup", "match")]
        by_id = [
            self.call(f"subscription.{name}", ROOM_ID) for name in ("get", "list_subscribers", "count_subscribers")
        ]
        return [*by_uri, *by_id, self.call("session.get", self.ann_id)]

    def test_presence_shows_a_channel_and_its_members(self):
        self.log_in(presence=["room.1"])
        self.assertNotIn(None, self.answers_about_the_room())

    def test_nothing_is_shown_without_presence(self):
        self.log_in()
        self.assertEqual(self.listed(), [])
        self.assertEqual(self.answers_about_the_room(), [None] * 6)

    def test_other_rules_override_presence(self):
        self.log_in(presence=["**"])
        self.assertEqual(self.listed(), ["room.1"])

    def test_monitor_needs_no_presence(self):
        self.log_in(call=["wamp.**"])
        self.assertEqual(self.listed(), ["room.1", "quiet"])
        self.assertEqual(self.call("session.count"), 2)

    def test_monitor_permission_applies_only_to_its_procedures(self):
        self.log_in(call=["**", "wamp.session.count"])
        self.assertEqual(self.listed(), [])

    def test_approved_subscriber_sees_the_channel(self):
        self.log_in(presence=["private.*"])
        self.eve.send(kinds.SUBSCRIBE, "private.1")
        self.node.respond()
        self.assertEqual(self.call("subscription.count_subscribers", wamp_id_of("exact private.1")), 2)

    def add_authorizer(self, role):
        """Make an authorizer responsible for ``role``. Its plugin is left out, as if it approved every request."""
        hub = self.core.hub
        procedures = Procedures(authorizer="may", authorized_roles=(role,))
        hub.config = replace(hub.config, auth=replace(hub.config.auth, procedures=procedures))

    def test_channels_that_the_authorizer_was_not_asked_about_are_hidden(self):
        self.add_authorizer("user")
        self.log_in(presence=["room.1"])
        self.assertEqual(self.answers_about_the_room(), [None] * 6)

    def test_authorized_subscriber_sees_the_channel(self):
        self.add_authorizer("user")
        self.log_in(presence=["room.1"])
        self.eve.send(kinds.SUBSCRIBE, "room.1")
        self.assertNotIn(None, self.answers_about_the_room())

    def test_authorized_monitor_needs_no_subscription(self):
        self.add_authorizer("user")
        self.log_in(call=["wamp.**"])
        self.assertEqual(self.listed(), ["room.1", "quiet"])

    def test_authorizer_of_another_role_hides_nothing(self):
        self.add_authorizer("anonymous")
        self.log_in(presence=["room.1"])
        self.assertEqual(self.listed(), ["room.1"])

    def test_own_subscription_is_listed_without_its_members(self):
        self.log_in()
        self.eve.send(kinds.SUBSCRIBE, "room.1")
        self.assertEqual(self.listed(), ["room.1"])
        self.assertIsNone(self.call("subscription.list_subscribers", ROOM_ID))

    def test_sessions_need_presence_for_their_user(self):
        self.connect("bob")
        self.log_in(presence=["ann"])
        users = [self.call("session.get", id_)["authid"] for id_ in self.call("session.list")]
        self.assertEqual(users, ["ann", "eve"])
        self.assertEqual(self.call("session.count"), 2)

    def test_webhook_data_is_not_shown_to_others(self):
        session = self.ann.connection.session
        session.identity = attrs.evolve(session.identity, source="http:app", extra={"secret": 1})
        self.log_in(call=["wamp.**"])
        self.assertEqual(self.call("session.get", self.ann_id)["authextra"], {})

    def test_subscription_events_are_filtered(self):
        self.log_in(presence=["hall.open"])
        for event in ("on_create", "on_subscribe", "on_unsubscribe", "on_delete"):
            self.eve.send(kinds.SUBSCRIBE, f"$wamp.subscription.{event}")
        for channel, count in (("hall.open", 4), ("hall.closed", 0)):
            self.ann.send(kinds.SUBSCRIBE, channel)
            self.ann.send(kinds.UNSUBSCRIBE, channel)
            self.core.clock.advance(0)
            self.assertEqual(len(self.eve.receive(kinds.EVENT)), count, channel)

    def test_events_stay_in_their_realm(self):
        self.log_in(subscribe=["wamp.**"])
        self.eve.send(kinds.SUBSCRIBE, "$wamp.session.on_join")
        self.connect("bob", realm="other")
        self.core.clock.advance(0)
        self.assertEqual(self.eve.receive(kinds.EVENT), [])

    def test_session_events_are_filtered(self):
        self.log_in(presence=["bob"])
        for event in ("on_join", "on_leave"):
            self.eve.send(kinds.SUBSCRIBE, f"$wamp.session.{event}")
        for user, count in (("bob", 2), ("carol", 0)):
            self.connect(user).disconnect()
            self.core.clock.advance(0)
            self.assertEqual(len(self.eve.receive(kinds.EVENT)), count, user)
