"""Tests that a subscription token grants access to one channel in every protocol, and never works as a login."""

from __future__ import annotations

import json

import msgspec

from relay.config import ChannelRule, Config
from relay.config.auth import Anonymous, Auth, Permit
from relay.dialects.mqtt import codec
from relay.dialects.mqtt.packets import V5
from relay.node.checks.warnings import notes
from relay.test.support.fixtures.centrifuge import CentrifugeClient, CentrifugeNode
from relay.test.support.fixtures.core import Core, FakeClient
from relay.test.support.fixtures.credentials import ALL, CONFIG, Credentials, issuer, token
from relay.test.support.fixtures.events import EventsNode
from relay.test.support.fixtures.mqtt import MqttNode
from relay.test.support.fixtures.session_rights import RightsCase
from relay.test.support.fixtures.token import sign
from relay.test.support.fixtures.wamp import WampNode
from relay.wire import kinds

LOGIN = token("eve", {})
CHAT = token("eve", channel="chat.1", jti="one")


class TokenCase(RightsCase):
    def adopt(self, protocol_node):
        """Give the core of another protocol's fixture real authenticators."""
        self.core = protocol_node.core
        self.core.hub.reconfigure(CONFIG)
        self.node = Credentials(self.mktemp(), self.core)
        return protocol_node

    def publish(self, name="chat.1"):
        self.core.connect(token=token("boss", ALL)).send(kinds.PUBLISH, name, {"n": 1})


class RelayProtocolTests(TokenCase):
    def setUp(self):
        super().setUp()
        self.eve = self.core.connect(token=LOGIN)

    def test_is_never_a_login(self):
        guest = FakeClient(self.core)
        guest.send(kinds.HELLO, body={"token": CHAT}, seq=0)
        self.assertIn("subscription token cannot be used to log in", guest.goodbye().text)
        for kind in (kinds.BIND, kinds.REFRESH):
            self.assertIn(b"cannot be used to log in", self.ask(self.eve, kind, body={"token": CHAT}).body)

    def test_opens_only_its_channel(self):
        self.succeeds(self.eve, kinds.SUBSCRIBE, "chat.1", {"token": CHAT})
        for name in ("chat.2", "chat%2E1", "chat.*", "**", "$group.g.chat.1"):
            self.assertIn("for the channel chat.1", self.denied(self.eve, kinds.SUBSCRIBE, name, {"token": CHAT}))
        self.denied(self.eve, kinds.SUBSCRIBE, "**", {"token": token("eve", channel="**")})

    def test_issuer_decides_how_the_channel_is_spelled(self):
        options = {"token": token("eve", channel="chat:1")}
        self.assertIn("channel_spelling", self.denied(self.eve, kinds.SUBSCRIBE, "chat.1", options))
        self.node.reload(jwt=issuer(channel_spelling="centrifuge"))
        self.denied(self.eve, kinds.SUBSCRIBE, "chat:1", options)
        self.denied(self.eve, kinds.SUBSCRIBE, "chat.1", {"token": CHAT})
        self.succeeds(self.eve, kinds.SUBSCRIBE, "chat.1", options)

    def test_denial_says_what_is_wrong(self):
        for wrong, text in ((token("ann", channel="chat.1"), "another user"), (LOGIN, "no `channel` claim")):
            self.assertIn(text, self.denied(self.eve, kinds.SUBSCRIBE, "chat.1", {"token": wrong}))

    def test_history_and_presence_while_subscribed(self):
        for kind in (kinds.HISTORY, kinds.PRESENCE, kinds.LAST_VALUES):
            self.succeeds(self.eve, kinds.SUBSCRIBE, "chat.1", {"token": CHAT})
            self.succeeds(self.eve, kind, "chat.1")
            self.denied(self.eve, kind, "chat.2")
            self.succeeds(self.eve, kinds.UNSUBSCRIBE, "chat.1")
            self.denied(self.eve, kind, "chat.1")

    def test_publishing_only_if_the_token_says_so(self):
        self.succeeds(self.eve, kinds.SUBSCRIBE, "chat.1", {"token": CHAT})
        self.denied(self.eve, kinds.PUBLISH, "chat.1")
        writer = token("eve", {"publish": ["**"]}, channel="chat.1")
        self.succeeds(self.eve, kinds.SUBSCRIBE, "chat.1", {"token": writer})
        self.succeeds(self.eve, kinds.PUBLISH, "chat.1")
        self.denied(self.eve, kinds.PUBLISH, "chat.2")

    def test_token_with_permissions_covers_only_its_subscription(self):
        wide = token("eve", {"subscribe": ["**"], "publish": ["**"]})
        self.succeeds(self.eve, kinds.SUBSCRIBE, "chat.*", {"token": wide})
        self.succeeds(self.eve, kinds.HISTORY, "chat.7")
        self.succeeds(self.eve, kinds.PUBLISH, "chat.7")
        self.denied(self.eve, kinds.PUBLISH, "other")

    def test_cannot_be_traded_for_a_lasting_right(self):
        self.succeeds(self.eve, kinds.SUBSCRIBE, "chat.1", {"token": CHAT})
        self.denied(self.eve, kinds.SUBSCRIBE, "chat.1")
        self.denied(self.eve, kinds.SUBSCRIBE, "$group.g.chat.1")

    def test_ends_with_its_token(self):
        for end, reason in (
            (lambda: self.eve.send(kinds.BIND, body={"token": token("ann", {})}), "denied"),
            (lambda: self.node.revoke(token="one"), "denied"),
            (lambda: self.node.reload(jwt=issuer(name="logins", secret="n" * 32)), "expired"),
        ):
            self.setUp()
            self.node.reload(jwt=issuer() + issuer(name="logins", secret="n" * 32))
            login = sign({"sub": "eve", "permissions": {}}, key="n" * 32)
            self.eve = self.core.connect(token=login)
            self.succeeds(self.eve, kinds.SUBSCRIBE, "chat.1", {"token": CHAT})
            end()
            self.assertEqual(
                [message.get(kinds.ERROR_NAME) for message in self.eve.receive(kinds.UNSUBSCRIBE)], [reason]
            )
            self.denied(self.eve, kinds.HISTORY, "chat.1")

    def test_survives_a_refresh_of_the_login(self):
        self.succeeds(self.eve, kinds.SUBSCRIBE, "chat.1", {"token": CHAT})
        self.succeeds(self.eve, kinds.REFRESH, body={"token": token("eve", {"publish": ["a"]})})
        self.publish()
        self.assertEqual(len(self.eve.receive(kinds.EVENT)), 1)

    def test_reply_has_the_remaining_lifetime(self):
        expiring = token("eve", channel="chat.1", exp=self.core.hub.unix_time() + 60)
        reply = self.ask(self.eve, kinds.SUBSCRIBE, "chat.1", {"token": expiring})
        self.assertEqual(json.loads(reply.body)["expires_in_ms"], 60_000)


class OtherProtocolTests(TokenCase):
    def test_mqtt_accepts_token_only_for_subscribing(self):
        mqtt = MqttNode(core=self.core)
        self.assertNotEqual(mqtt.client(user="eve", password=CHAT.encode()).receive()[0][2], 0)
        client = mqtt.connected(level=V5, user="eve", password=LOGIN.encode())
        properties = codec.properties({codec.USER_PROPERTY: [("token", CHAT)]})
        filters = [codec.text(topic) + b"\0" for topic in ("chat/1", "chat/2")]
        self.assertEqual(client.exchange(codec.packet(0x82, b"\0\1", properties, *filters)), [(0x90, 1, 0, 0x87)])
        self.publish()
        self.assertEqual(len(client.receive()), 1)

    def test_wamp_accepts_subscription_token(self):
        self.node.reload(allow_anonymous=True, anonymous=Anonymous(permissions=Permit()))
        client = WampNode(self.core).client()
        (session,) = self.core.hub.sessions.values()
        self.core.sessions.bind(session, "eve")
        chat = token("eve", channel="chat.1", realm=session.realm.name)
        self.assertEqual(client.ask(32, {"x_token": chat}, "chat.2")[0], 8)
        client.subscribe("chat.1", x_token=chat)
        self.core.connect(token=token("boss", ALL, realm=session.realm.name)).send(kinds.PUBLISH, "chat.1", {})
        self.assertEqual([message[0] for message in client.receive()], [36])

    def test_wamp_prefixes_all_end_with_their_token(self):
        """Prefixes that end within the same segment share one subscription in the core."""
        self.node.reload(allow_anonymous=True, anonymous=Anonymous(permissions=Permit()))
        client = WampNode(self.core).client({"subscriber": {"features": {"subscription_revocation": True}}})
        (session,) = self.core.hub.sessions.values()
        self.core.sessions.bind(session, "eve")
        for prefixes in (("", "a"), ("chat.a", "chat.b")):
            wide = token("eve", {"subscribe": ["**"]}, realm=session.realm.name, exp=self.core.hub.unix_time() + 2)
            ids = [client.subscribe(prefix, match="prefix", x_token=wide) for prefix in prefixes]
            self.assertEqual(len(session.subscriptions), 1)
            self.core.pass_time(3)
            self.assertEqual(session.subscriptions, {})
            self.assertEqual([details["subscription"] for _, _, details in client.receive()], ids)

    def test_events_accept_token_only_for_subscribing(self):
        events = self.adopt(EventsNode())
        self.assertEqual(events.ask("?channel=chat.1", Authorization=f"Bearer {CHAT}").answer().status, 401)
        listener = events.ask(f"?channel=chat.1&subscription_token={CHAT}", Authorization=f"Bearer {LOGIN}")
        listener.events()
        self.publish()
        self.assertEqual([event[2]["channel"] for event in listener.events()], ["chat.1"])


class CentrifugeTests(TokenCase):
    def setUp(self):
        self.centrifuge = self.adopt(CentrifugeNode())

    def test_is_never_a_login(self):
        client = CentrifugeClient(self.centrifuge)
        client.send({"id": 1, "connect": {"token": token("eve", channel="chat:1")}})
        self.assertEqual((client.receive(), client.closed), ([], 3500))

    def test_dollar_channel_needs_a_token(self):
        client = self.centrifuge.client(token=token("eve"), subs={"$chat:1": {}})
        self.assertNotIn("subs", client.welcome)
        for command in ("subscribe", "publish", "history", "presence", "presence_stats"):
            request = {"channel": "$chat:1", **({"data": 1} if command == "publish" else {})}
            self.assertEqual(client.ask(**{command: request})["error"]["code"], 103)

    def test_dollar_channel_in_the_connection_token(self):
        client = self.centrifuge.client(token=token("eve", channels=["$chat:1"]))
        self.assertEqual(list(client.welcome["subs"]), ["$chat:1"])

    def test_dollar_channel_has_its_namespaces_history(self):
        self.node.reload(jwt=issuer(channel_spelling="centrifuge"))
        client = self.centrifuge.client(token=LOGIN)
        self.publish("%24chat.1")
        reply = client.ask(subscribe={"channel": "$chat:1", "token": token("eve", channel="$chat:1", jti="one")})
        self.assertTrue(reply["subscribe"]["recoverable"])
        self.assertEqual(len(client.ask(history={"channel": "$chat:1", "limit": 9})["history"]["publications"]), 1)
        self.node.revoke(token="one")
        self.assertIn("revoked", client.receive()[0]["push"]["unsubscribe"]["reason"])

    def test_rule_for_the_dollar_channel_itself_takes_precedence(self):
        rules = (*CONFIG.channels, ChannelRule(pattern="%24chat.**"))
        self.assertIs(Core(Config(channels=rules)).hub.channel_rule("%24chat.1"), rules[-1])

    def test_warning_about_permissions_for_dollar_channels(self):
        config = msgspec.structs.replace(CONFIG, auth=Auth(jwt=issuer(permissions={"subscribe": ["%24chat.*"]})))
        for candidate, warned in ((config, True), (CONFIG, False)):
            self.assertEqual(any("subscription token" in text for text, _ in notes(candidate)), warned)

    def test_refresh_with_a_narrower_token(self):
        client = self.centrifuge.client(token=token("eve"))
        client.ask(subscribe={"channel": "chat:1"})
        client.send({"id": 9, "refresh": {"token": LOGIN}})
        self.assertIn("unsubscribe", client.receive()[0]["push"])
