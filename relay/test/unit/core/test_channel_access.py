"""Tests what a session may learn about a channel where two access rules meet."""

from __future__ import annotations

import attrs

from relay.test.support.fixtures.channel_access import HOOK, READER, ChannelAccessCase
from relay.test.support.fixtures.credentials import Credentials, issuer, token
from relay.test.support.fixtures.mqtt import SUBACK, MqttNode, subscribe
from relay.wire import kinds

DENY = {"deny": {"subscribe": ["room.staff", "private.staff"]}}
USER_CHANNELS = {"user_channels": ["dm.*", "private.*"]}
ALLOWED = {"history": "ok", "presence": "ok", "last_values": "ok"}
DENIED = dict.fromkeys(ALLOWED, "denied")
ASKED = dict.fromkeys(ALLOWED, "asked")


class ClientClaimTests(ChannelAccessCase):
    def setUp(self):
        super().setUp()
        self.ann = self.connect("ann", {})

    def subscribe(self, claim):
        options = {"token": token("ann", channel="private.1", client=claim)}
        return self.result(self.ann, kinds.SUBSCRIBE, "private.1", options)

    def test_token_for_this_session_is_accepted(self):
        self.assertEqual(self.subscribe(self.ann.connection.session.id), "ok")

    def test_token_for_another_session_is_refused(self):
        self.assertEqual(self.subscribe(self.connect("ann").connection.session.id), "denied")

    def test_claim_with_another_meaning_is_ignored(self):
        for claim in ("web", "shop-1", "0b0e3c1e-52a4-4d0c-9f3b-6d1f1c7a9e21", 7, {"name": "web"}):
            self.assertEqual(self.subscribe(claim), "ok", claim)


class ReadTests(ChannelAccessCase):
    def reads(self, client, channel):
        return {name: self.result(client, getattr(kinds, name.upper()), channel) for name in ALLOWED}

    def test_deny_overrides_the_lists(self):
        eve = self.connect("eve", READER | DENY)
        self.assertEqual(self.reads(eve, "room.1"), ALLOWED)
        self.assertEqual(self.reads(eve, "room.staff"), DENIED)

    def test_deny_expands_the_user(self):
        eve = self.connect("eve", READER | {"deny": {"subscribe": ["notes.{user}"]}})
        self.assertEqual(self.reads(eve, "notes.ann"), ALLOWED)
        self.assertEqual(self.reads(eve, "notes.eve"), DENIED)

    def test_user_channel_is_closed_to_other_users(self):
        eve = self.connect("eve", READER | USER_CHANNELS)
        self.assertEqual(self.reads(eve, "dm.chat#ann,eve"), ALLOWED)
        self.assertEqual(self.reads(eve, "dm.chat#ann,steve"), DENIED)

    def test_user_channels_expand_the_user(self):
        eve = self.connect("eve", READER | {"user_channels": ["about.{user}.*"]})
        self.assertEqual(self.reads(eve, "about.eve.chat#ann,eve"), ALLOWED)
        self.assertEqual(self.reads(eve, "about.eve.chat#ann,bob"), DENIED)

    def test_placeholder_in_user_channels_grants_nothing(self):
        eve = self.connect("eve", {"user_channels": ["about.{user}.*"]})
        self.assertEqual(self.result(eve, kinds.SUBSCRIBE, "about.eve.chat#eve"), "denied")

    def test_user_channel_is_closed_to_guests(self):
        self.assertEqual(self.reads(self.connect("", READER | USER_CHANNELS), "dm.chat#ann,"), DENIED)

    def test_pattern_cannot_reach_into_user_channels(self):
        eve = self.connect("eve", READER | USER_CHANNELS)
        self.assertEqual(self.result(eve, kinds.SUBSCRIBE, "dm.*"), "denied")

    def test_refusal_of_a_pattern_names_user_channels(self):
        eve = self.connect("eve", {"subscribe": ["dm.*"], "user_channels": ["dm.*"]})
        refusal = eve.reply_to(eve.send(kinds.SUBSCRIBE, "dm.*"))
        self.assertIn("any wildcard that overlaps dm.* (user_channels)", repr(refusal))

    def test_pattern_that_lists_the_user_is_no_user_channel(self):
        self.start(http_hooks=[])
        eve = self.connect("eve", {"user_channels": ["dm.*"]})
        self.assertEqual(self.result(eve, kinds.SUBSCRIBE, "*.chat#eve"), "denied")

    def test_deny_overrides_a_user_channel(self):
        eve = self.connect("eve", READER | USER_CHANNELS | {"deny": {"subscribe": ["dm.*"]}})
        self.assertEqual(self.reads(eve, "dm.chat#eve"), DENIED)

    def test_user_channels_with_a_hook(self):
        eve = self.connect("eve", READER | USER_CHANNELS)
        self.assertEqual(self.reads(eve, "private.chat#ann,eve"), ALLOWED)
        self.assertEqual(self.reads(eve, "private.chat#ann,bob"), DENIED)
        self.assertEqual(self.reads(eve, "private.chat"), ASKED)

    def test_list_of_users_skips_the_hook_only_in_user_channels(self):
        eve = self.connect("eve", READER | {"user_channels": ["dm.*"]})
        self.assertEqual(self.reads(eve, "private.chat#eve"), ASKED)

    def test_hook_is_not_asked_about_a_denied_channel(self):
        self.assertEqual(self.reads(self.connect("eve", READER | DENY), "private.staff"), DENIED)

    def test_last_values_need_approval_without_check_reads(self):
        self.start(http_hooks=[HOOK | {"check_reads": False}])
        self.assertEqual(self.reads(self.connect("eve"), "private.1"), ALLOWED | {"last_values": "asked"})

    def test_members_of_a_pattern_are_refused_without_check_reads(self):
        self.start(http_hooks=[HOOK | {"check_reads": False}])
        self.assertEqual(self.result(self.connect("eve"), kinds.PRESENCE, "private.*"), "denied")

    def test_as_subscriber_decides_whether_a_token_may_watch(self):
        options = {"token": token("eve", channel="room.1"), "presence": True}
        self.assertEqual(
            self.result(self.connect("eve", {"as_subscriber": {}}), kinds.SUBSCRIBE, "room.1", options), "denied"
        )

    def test_history_list_needs_no_subscribe_permission(self):
        self.assertEqual(self.reads(self.connect("eve", {"history": ["**"]}), "room.1"), DENIED | {"history": "ok"})

    def test_token_opens_a_closed_channel_while_subscribed(self):
        eve = self.connect("eve", READER | DENY)
        self.enter(eve, "private.staff")
        self.assertEqual(self.reads(eve, "private.staff"), ALLOWED)
        self.assertEqual(self.reads(eve, "room.staff"), DENIED)
        eve.send(kinds.UNSUBSCRIBE, "private.staff")
        self.assertEqual(self.reads(eve, "private.staff"), DENIED)

    def test_login_lists_override_what_a_token_implies(self):
        eve = self.connect("eve", {"history": [], "as_subscriber": {}})
        self.enter(eve, "room.1")
        self.assertEqual(self.reads(eve, "room.1"), DENIED | {"last_values": "ok"})

    def test_pattern_token_opens_only_its_pattern(self):
        eve = self.connect("eve", {})
        eve.send(kinds.SUBSCRIBE, "room.*", {"token": token("eve", {"subscribe": ["**"]})})
        self.assertEqual(self.reads(eve, "room.1"), ALLOWED | {"presence": "denied"})
        self.assertEqual(self.reads(eve, "hall.1"), DENIED)

    def test_pattern_does_not_open_a_denied_channel(self):
        eve = self.connect("eve", READER | DENY)
        eve.send(kinds.SUBSCRIBE, "room.*")
        self.assertEqual(self.reads(eve, "room.staff"), DENIED)

    def test_server_subscription_adds_no_permissions(self):
        eve = self.connect("eve", {})
        self.core.node.subscribe(eve.connection.session, "room.1")
        self.assertEqual(self.reads(eve, "room.1"), DENIED)

    def test_deny_overrides_as_subscriber(self):
        eve = self.connect("eve", READER | {"as_subscriber": {"publish": ["room.*"]}, "deny": {"publish": ["room.2"]}})
        eve.send(kinds.SUBSCRIBE, "room.1")
        eve.send(kinds.SUBSCRIBE, "room.2")
        self.assertEqual(self.result(eve, kinds.PUBLISH, "room.1"), "ok")
        self.assertEqual(self.result(eve, kinds.PUBLISH, "room.2"), "denied")


class PatternPresenceTests(ChannelAccessCase):
    def events_about(self, channel):
        """Return the kinds of event that a watcher of everything gets while a member joins, updates and leaves."""
        self.start(http_hooks=[])
        eve = self.connect("eve", READER | DENY)
        eve.send(kinds.SUBSCRIBE, "**", {"presence": True, "updates": True})
        ann = self.connect("ann")
        ann.send(kinds.SUBSCRIBE, channel)
        ann.send(kinds.SUBSCRIBE, channel, {"info": "busy"})
        ann.send(kinds.UNSUBSCRIBE, channel)
        return [message.kind for message in eve.receive() if message.name == channel]

    def test_open_channel(self):
        self.assertEqual(
            self.events_about("room.1"), [kinds.OCCUPIED, kinds.JOINED, kinds.UPDATED, kinds.LEFT, kinds.VACATED]
        )

    def test_as_subscriber_covers_a_pattern_unless_it_overlaps_deny(self):
        eve = self.connect("eve", {"subscribe": ["**"], "as_subscriber": {"presence": ["**"]}} | DENY)
        self.assertEqual(self.result(eve, kinds.SUBSCRIBE, "hall.*", {"presence": True}), "ok")
        self.assertEqual(self.result(eve, kinds.SUBSCRIBE, "room.*", {"presence": True}), "denied")

    def test_denied_channel_is_skipped(self):
        self.assertEqual(self.events_about("room.staff"), [])

    def test_secret_response_topic_is_skipped(self):
        self.assertEqual(self.events_about("%24answer.secret.1"), [])


class ApprovalTests(ChannelAccessCase):
    """Checks an approval with ``response`` against each change of identity."""

    name = "private.1"
    response = ()

    def approved(self, user):
        client = self.connect(user)
        client.send(kinds.SUBSCRIBE, self.name)
        self.node.respond(**dict(self.response))
        self.assertEqual(client.reply_to(client.seq).kind, kinds.REPLY)
        return client

    def test_it_survives_a_refresh(self):
        ann = self.approved("ann")
        self.assertEqual(self.result(ann, kinds.REFRESH, body={"token": token("ann", READER)}), "ok")
        self.assertEqual(self.ended(ann), [])

    def test_it_keeps_no_permission_of_the_old_login(self):
        ann = self.approved("ann")
        ann.send(kinds.REFRESH, "", {"token": token("ann", READER)})
        self.assertEqual(self.result(ann, kinds.PUBLISH, "private.1"), "denied")

    def test_it_ends_with_the_permission(self):
        ann = self.approved("ann")
        ann.send(kinds.REFRESH, "", {"token": token("ann", {})})
        self.assertEqual(self.ended(ann), [self.name])

    def test_it_ends_when_a_guest_becomes_a_user(self):
        guest = self.approved("")
        guest.send(kinds.BIND, "", {"token": token("banned")})
        self.assertEqual(self.ended(guest), [self.name])

    def test_it_does_not_apply_to_a_user_who_was_bound_meanwhile(self):
        ann = self.connect("ann")
        seq = ann.send(kinds.SUBSCRIBE, self.name)
        self.core.node.bind(ann.connection.session, "banned")
        self.node.respond(**dict(self.response))
        self.assertEqual(ann.reply_to(seq).get(kinds.ERROR_NAME), "denied")


class ExpiringApprovalTests(ApprovalTests):
    response = (("expires_in_s", 5),)

    def test_refresh_keeps_the_end_time(self):
        ann = self.approved("ann")
        ann.send(kinds.REFRESH, "", {"token": token("ann")})
        self.core.pass_time(6)
        self.assertEqual(self.ended(ann), [self.name])


class ApprovalWithDataTests(ApprovalTests):
    response = (("info", {"name": "Ann"}), ("body", "welcome"))


class GroupApprovalTests(ApprovalTests):
    name = "$group.g.private.1"

    def test_token_does_not_replace_it(self):
        options = {"token": token("ann", channel=self.name)}
        self.assertEqual(self.result(self.connect("ann"), kinds.SUBSCRIBE, self.name, options), "denied")


class OtherReasonTests(ChannelAccessCase):
    def test_exemption_from_the_hook_ends_with_user_channels(self):
        ann = self.connect("ann", READER | USER_CHANNELS)
        ann.send(kinds.SUBSCRIBE, "private.chat#ann")
        ann.send(kinds.REFRESH, "", {"token": token("ann", READER)})
        self.assertEqual(self.ended(ann), ["private.chat#ann"])

    def test_granted_channel_ends_with_its_claim(self):
        ann = self.connect("ann", channels=["private:1"])
        ann.send(kinds.SUBSCRIBE, "private.1")
        ann.send(kinds.REFRESH, "", {"token": token("ann")})
        self.assertEqual(self.ended(ann), ["private.1"])

    def test_granted_pattern_does_not_bypass_the_hook(self):
        ann = self.connect("ann")
        session = ann.connection.session
        session.identity = attrs.evolve(session.identity, granted_channels=("private.*",))
        self.assertEqual(self.result(ann, kinds.SUBSCRIBE, "private.*"), "denied")

    def test_token_subscription_ends_with_its_issuers_permission(self):
        credentials = Credentials(self.mktemp())
        ann = credentials.core.connect(token=token("ann", {}))
        ann.send(kinds.SUBSCRIBE, "room.1", {"token": token("ann")})
        credentials.reload(jwt=issuer(permissions={}))
        self.assertEqual(self.ended(ann), ["room.1"])

    def test_plugin_subscription_survives_a_refresh(self):
        ann = self.connect("ann", {})
        self.core.node.subscribe(ann.connection.session, "private.1")
        ann.send(kinds.REFRESH, "", {"token": token("ann", {})})
        self.assertEqual(self.ended(ann), [])

    def test_plugin_subscription_does_not_take_another_user_past_the_hook(self):
        ann = self.connect("ann")
        self.core.node.subscribe(ann.connection.session, "private.1")
        ann.send(kinds.BIND, "", {"token": token("eve")})
        self.assertEqual(self.ended(ann), ["private.1"])

    def test_plugin_subscription_that_the_login_allowed_ends_with_it(self):
        ann = self.connect("ann", {"subscribe": ["user.{user}"]})
        self.core.node.subscribe(ann.connection.session, "user.ann")
        self.core.node.bind(ann.connection.session, "eve")
        self.assertEqual(self.ended(ann), ["user.ann"])


class MqttWildcardTests(ChannelAccessCase):
    def subscribe_to_everything(self, *permitted):
        password = token("ann", {"subscribe": permitted}).encode()
        self.device = MqttNode(core=self.core).connected(user="ann", password=password)
        return self.device.exchange(subscribe(1, "#"))

    def test_guarded_part_refuses_the_filter_in_any_order(self):
        for permitted in (("private.*", "room.*"), ("room.*", "private.*")):
            self.assertEqual(self.subscribe_to_everything(*permitted), [(SUBACK, 1, 0x80)])
            bob = self.connect("bob")
            bob.send(kinds.PUBLISH, "private.1")
            bob.send(kinds.PUBLISH, "room.1")
            self.assertEqual(self.device.receive(), [])

    def test_filter_is_refused_if_every_part_is(self):
        self.assertEqual(self.subscribe_to_everything("private.*", "*.1"), [(SUBACK, 1, 0x80)])

    def test_hook_that_fails_after_the_acknowledgement_closes_the_connection(self):
        self.subscribe_to_everything("room.*", "private.1")
        self.node.respond(500)
        self.device.receive()
        self.assertTrue(self.device.ended)

    def test_filter_is_refused_while_the_hook_is_down(self):
        self.subscribe_to_everything("private.1", "room.*")
        self.node.respond(500)
        self.assertEqual(self.device.receive(), [(SUBACK, 1, 0x80)])
