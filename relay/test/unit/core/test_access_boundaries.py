"""Tests that what a permission, subscription, token or approval allows extends no further than intended."""

from typing import ClassVar

from twisted.trial.unittest import SynchronousTestCase

from relay.core.auth.passwords import generate_password
from relay.core.permissions import user_segment
from relay.errors import ConfigError
from relay.test.support.fixtures.authorizer import AUTHORIZED, Authorizer
from relay.test.support.fixtures.channel_access import HOOK, ChannelAccessCase
from relay.test.support.fixtures.core import Core
from relay.test.support.fixtures.credentials import token
from relay.test.support.fixtures.logins import JWT, LoginNode, succeeds
from relay.wire import kinds


class SubscriberTests(ChannelAccessCase):
    def subscriber(self, user, channel, **permissions):
        client = self.connect(user, {"subscribe": ["**"], **permissions})
        self.assertEqual(self.result(client, kinds.SUBSCRIBE, channel), "ok")
        return client

    def test_presence_of_a_channel_does_not_cover_a_user_with_its_name(self):
        ann = self.subscriber("ann", "bob", as_subscriber={"presence": ["**"]})
        self.assertEqual(self.result(ann, kinds.PRESENCE, "bob"), "ok")
        self.assertEqual(ann.reply_to(ann.send(kinds.PRESENCE, user="bob")).get(kinds.ERROR_NAME), "denied")

    def test_deny_with_the_users_name_overrides_as_subscriber(self):
        permissions = {"as_subscriber": {"publish": ["**"]}, "deny": {"publish": ["votes.{user}"]}}
        for user, expected in (("ann", "denied"), ("bob", "ok")):
            client = self.subscriber(user, "votes.ann", **permissions)
            self.assertEqual(self.result(client, kinds.PUBLISH, "votes.ann"), expected)

    def test_pattern_with_the_users_name_allows_a_guest_nothing(self):
        for channel in ("notes", f"notes{user_segment('')}"):
            guest = self.subscriber("", channel, as_subscriber={"publish": ["notes{user}"]})
            self.assertEqual(self.result(guest, kinds.PUBLISH, channel), "denied")

    def test_either_history_permission_allows_recovery(self):
        for permissions, expected in (
            ({"history": []}, "denied"),
            ({"history": ["news"]}, "ok"),
            ({"history": [], "as_subscriber": {"history": ["news"]}}, "ok"),
        ):
            ann = self.connect("ann", {"subscribe": ["**"], **permissions})
            self.assertEqual(self.result(ann, kinds.SUBSCRIBE, "news", {"last": 1}), expected)


class SubscriptionTokenTests(ChannelAccessCase):
    def test_token_without_presence_does_not_borrow_the_logins(self):
        ann = self.connect("ann", {"presence": ["**"]})
        options = {"token": token("ann", {"subscribe": ["news"]}), "presence": True}
        self.assertEqual(self.result(ann, kinds.SUBSCRIBE, "news", options), "denied")

    def test_channel_token_includes_presence_and_recovery(self):
        self.enter(self.connect("ann", {}), "news", presence=True, last=1)

    def test_plugin_does_not_make_it_outlast_its_token(self):
        ann = self.connect("ann", {})
        expiring = token("ann", channel="news", exp=self.core.hub.unix_time() + 2)
        self.assertEqual(self.result(ann, kinds.SUBSCRIBE, "news", {"token": expiring}), "ok")
        self.core.node.subscribe(ann.connection.session, "news")
        self.core.pass_time(3)
        self.assertEqual(self.ended(ann), ["news"])


class PermissionTests(ChannelAccessCase):
    def test_deny_expands_the_users_name(self):
        ann = self.connect("ann", {"publish": ["**"], "deny": {"publish": ["votes.{user}"]}})
        self.assertEqual(self.result(ann, kinds.PUBLISH, "votes.bob"), "ok")
        self.assertEqual(self.result(ann, kinds.PUBLISH, "votes.ann"), "denied")

    def test_user_channel_allows_no_publishing(self):
        ann = self.connect("ann", {"user_channels": ["dm.*"]})
        self.assertEqual(self.result(ann, kinds.SUBSCRIBE, "dm.chat#ann"), "ok")
        self.assertEqual(self.result(ann, kinds.PUBLISH, "dm.chat#ann"), "denied")

    def test_join_events_of_a_pattern_reveal_no_response_topic(self):
        self.start(http_hooks=[])
        eve = self.connect("eve")
        self.assertEqual(self.result(eve, kinds.SUBSCRIBE, "**", {"presence": True}), "ok")
        for channel in ("%24answer.secret", "news"):
            self.enter(self.connect("ann"), channel)
        self.core.pass_time(1)
        self.assertEqual([event.name for event in eve.receive(kinds.JOINED)], ["news"])


class HookTests(ChannelAccessCase):
    def test_user_field_does_not_exempt_a_read_from_the_hook(self):
        ann = self.connect("ann")
        seq = ann.send(kinds.LAST_VALUES, "private.1", user="ann")
        self.node.respond(403)
        self.assertEqual(ann.reply_to(seq).get(kinds.ERROR_NAME), "denied")

    def test_hook_can_decide_by_the_address(self):
        ann = self.connect("ann")
        ann.peer.address = "192.0.2.7"
        ann.send(kinds.SUBSCRIBE, "private.1")
        self.assertEqual(self.node.last_request()["address"], "192.0.2.7")

    def test_hook_can_decide_by_the_transport(self):
        ann = self.connect("ann")
        ann.peer.transport = "wss"
        ann.send(kinds.SUBSCRIBE, "private.1")
        self.assertEqual(self.node.last_request()["transport"], "wss")

    def test_replaced_payload_does_not_stay_in_the_metadata(self):
        self.start(http_hooks=[HOOK | {"event": "publish"}], channels=[])
        bob = self.connect("bob")
        bob.send(kinds.SUBSCRIBE, "private.1")
        self.connect("ann").send(kinds.PUBLISH, "private.1", "secret", metadata={"wamp.cbor": "secret", "lang": "en"})
        self.node.respond(body="redacted")
        (event,) = bob.receive(kinds.EVENT)
        self.assertEqual(event.get(kinds.METADATA), {"lang": "en"})


class AuthProcedureTests(SynchronousTestCase):
    def test_disclosing_the_caller_does_not_change_the_approved_target(self):
        core = Core(AUTHORIZED)
        authorizer = Authorizer(core)
        bob = core.connect("bob")
        provider = core.connect("provider")
        provider.send(kinds.REGISTER, "reset")
        core.connect().send(kinds.PULL, "reset", user="bob")
        authorizer.answer({"allow": True, "disclose": True})
        self.assertEqual((len(bob.receive(kinds.PULL)), provider.receive(kinds.PULL)), (1, []))

    def test_provider_loses_the_procedure_when_it_is_no_longer_a_configured_user(self):
        password, password_hash = generate_password()
        user = {"name": "ann", "password_scrypt": password_hash.line(), "permissions": {"register": ["login"]}}
        node = LoginNode(self.mktemp(), static=[user], jwt=[JWT], procedures={"authenticator": "login"})
        ann = node.core.connect("ann", password=password)
        self.assertTrue(succeeds(ann, kinds.REGISTER, "login"))
        self.assertTrue(succeeds(ann, kinds.REFRESH, token=token("ann")))
        self.assertFalse(ann.connection.session.registrations)


class MalformedPermissionTests(SynchronousTestCase):
    """A ``deny`` pattern that cannot match anything must not pass for a restriction."""

    permissions: ClassVar = {"publish": ["**"], "deny": {"publish": ["secret.**.plans"]}}

    def test_of_a_token_issuer(self):
        self.assertRaises(ConfigError, LoginNode, self.mktemp(), jwt=[JWT | {"permissions": self.permissions}])

    def test_of_a_user_with_a_public_key(self):
        user = {"name": "ann", "key": "A" * 43 + "=", "permissions": self.permissions}
        self.assertRaises(ConfigError, LoginNode, self.mktemp(), keys=[user])
