"""Tests that the authorized name is the one acted on, and that private messages reach only their recipients."""

import json
from types import SimpleNamespace

import attrs
from twisted.internet.defer import Deferred
from twisted.trial.unittest import SynchronousTestCase

from relay import errors
from relay.app import Application
from relay.config import ChannelHistory, ChannelRule, Config
from relay.config.auth import EVERYTHING, Auth, Permit, Procedures
from relay.config.tunnels import Tunnels
from relay.core.external_authorization import authorize_async
from relay.core.internode.outbound import resolve_remote_target, target_of
from relay.core.permissions import permissions_for
from relay.core.rooms.gateway import RoomProcedures
from relay.dialects.mqtt import codec
from relay.nat.files.procedures import FileProcedures
from relay.nat.procedures import DirectProcedures
from relay.nat.signaling import SignalingService
from relay.nat.tunnels.procedures import TunnelProcedures
from relay.nat.tunnels.registry import TunnelRegistry
from relay.node.config_sources.app_config import AppConfig
from relay.test.support.fixtures.authorizer import AUTHORIZED, Authorizer
from relay.test.support.fixtures.core import Core
from relay.test.support.fixtures.mqtt import V5, MqttNode, Published
from relay.wire import kinds
from relay.wire.message import Message
from relay.wire.tunnels.messages import TunnelRequest

SENDS = ((kinds.PULL, "call"), (kinds.PUSH, "push"))


def guest(core, user, permit):
    core.permit = permit
    return core.connect(user)


def denial(client, seq):
    """Return the text of the error for ``seq`` if it was denied, and otherwise None."""
    replies = [
        message
        for message in client.inbox
        if message.seq == seq and message.get(kinds.ERROR_CODE) == errors.Denied.code
    ]
    return replies[0].body.decode() if replies else None


class ProcedureNameTests(SynchronousTestCase):
    """Providers choose a handler by the message's name, so permission for another target must not be enough."""

    def setUp(self):
        self.core = Core()
        self.shop = self.core.connect("shop")
        for name in ("shop.price", "shop.refund", "bank.*"):
            self.shop.send(kinds.REGISTER, name)
        self.shop.receive()
        self.addresses = ({"user": "shop"}, {"session": self.shop.connection.session.id})

    def test_procedure_field_does_not_authorize_the_name(self):
        for kind, action in SENDS:
            eve = guest(self.core, "eve", Permit(**{"call": ("shop.price",), action: ("shop.price",)}))
            self.assertIn("procedure shop.refund", denial(eve, eve.send(kind, "shop.refund", procedure="shop.price")))
            self.assertIn("procedure shop.refund", denial(eve, eve.send(kind, "shop.price", procedure="shop.refund")))
            self.assertEqual(self.shop.receive(), [])

    def test_permission_for_a_user_does_not_cover_its_procedures(self):
        for kind, action in SENDS:
            eve = guest(self.core, "eve", Permit(**{"call": ("shop.price",), action: ("shop", "shop.price")}))
            for address in self.addresses:
                for name in ("shop.refund", "bank.pay"):
                    self.assertIn(f"`{action}` for procedure {name}", denial(eve, eve.send(kind, name, **address)))
                for name in ("shop.price", "hello"):
                    eve.send(kind, name, **address)
                self.assertEqual([message.name for message in self.shop.receive()], ["shop.price", "hello"])

    def test_the_receiving_node_checks_a_remote_sender(self):
        realm = self.shop.connection.session.realm
        for kind, action in SENDS:
            eve = guest(self.core, "eve", Permit(**{action: ("shop",)})).connection.session
            for address in self.addresses:
                fields = {kinds.FIELD_NUMBERS[name]: value for name, value in address.items()}
                target = target_of(eve, Message(kind, fields=fields), action)
                self.assertEqual(len(resolve_remote_target(self.core.hub, realm, target, action, "hello")), 1)
                error = self.assertRaises(
                    errors.Denied, resolve_remote_target, self.core.hub, realm, target, action, "shop.refund"
                )
                self.assertIn(f"`{action}` for procedure shop.refund", str(error))

    def test_a_denied_remote_call_names_the_call_permission(self):
        shop = self.shop.connection.session
        call = Message(kinds.PULL, "hello", fields={kinds.SESSION: shop.id})
        target = target_of(guest(self.core, "eve", Permit(push=("shop",))).connection.session, call, "call")
        error = self.assertRaises(
            errors.Denied, self.core.router.procedures.remote.serve, shop.realm, target, call, print
        )
        self.assertIn(f"no permission `call` for session {shop.id}", str(error))


class ExternalAuthorizerTests(SynchronousTestCase):
    def setUp(self):
        self.core = Core(AUTHORIZED)
        self.authorizer = Authorizer(self.core)
        self.boss = guest(self.core, "boss", EVERYTHING)
        self.boss.send(kinds.SUBSCRIBE, "door")
        self.boss.receive()
        self.eve = self.core.connect("")

    def test_query_describes_the_target(self):
        for kind, name, fields, expected in (
            (kinds.PUSH, "job", {"queue": "in"}, ("in", "call", {"queue": "in"})),
            (kinds.CONSUME, "out", {}, ("out", "consume", {"queue": "out"})),
            (kinds.PUSH, "note", {"user": "boss"}, ("note", "call", {"user": "boss"})),
            (kinds.PRESENCE, "decoy", {"user": "boss"}, ("boss", "subscribe", {"user": "boss"})),
            (kinds.SUBSCRIBE, "$group.g.door", {}, ("door", "subscribe", {})),
            (kinds.SUBSCRIBE, "a.*.c", {}, ("a..c", "subscribe", {"match": "wildcard"})),
            (kinds.WILL, "door", {}, ("door", "publish", {})),
        ):
            seq = self.eve.send(kind, name, **fields)
            self.assertEqual(self.authorizer.answer(False), [expected])
            self.assertIn("the authorizer does not allow", denial(self.eve, seq))

    def test_targets_in_the_body_of_a_builtin_call(self):
        """The handlers have no services behind them, because a refused request must not get that far."""
        core = self.core
        hub = self.core.hub
        application = Application(core.node, hub.config.handlers, core.clock, hub.metrics)
        self.addCleanup(application.stop)
        signaling = SignalingService(hub, core.node, hub.config.direct, None, None)
        for procedures in (
            RoomProcedures(hub, SimpleNamespace(locations={}), None, None, None),
            TunnelProcedures(registry=None, open_tunnel=None, remote=None),
            FileProcedures(None),
            DirectProcedures(signaling, None),
            AppConfig(None, None),
        ):
            application.add(procedures, own=True)
        hub.add_local_providers(application.providers())

        tunnel = {"number": 1, "wanted": {"kind": "tcp", "name": "db"}}
        offer = {"to": "boss", "name": "a.txt", "size": 1, "root": "0" * 64}
        for name, body, expected in (
            ("$room.join", {"room": "game.1"}, ("game.1", "call", {"room": "game.1"})),
            ("$tunnel.open", tunnel, ("db", "expose", {"tunnel": "db"})),
            ("$files.offer", offer, ("boss", "call", {"user": "boss"})),
            ("$direct.call", {"user": "boss"}, ("boss", "direct", {"user": "boss"})),
            ("$config.get", {"name": "db"}, ("config.db", "subscribe", {})),
        ):
            hub.system_procedure_guards[name.partition(".")[0]] = lambda session, name: None
            seq = self.eve.send(kinds.PULL, name, body)
            queries = self.authorizer.answer(lambda uri, name=name: uri == name[1:])
            self.assertEqual(queries, [(name[1:], "call", {}), expected], self.eve.reply_to(seq).body)
            self.assertIn("the authorizer does not allow", denial(self.eve, seq))

    def test_host_of_a_tunnel(self):
        hub = self.core.hub
        session = self.eve.connection.session
        tunnels = TunnelRegistry(Tunnels(domain="example.org"), None, hub.wheel, None, None, None, bool)
        wanted = TunnelRequest(kind="http", name="demo", host="shop.example.org")
        procedures = TunnelProcedures(tunnels, open_tunnel=None, remote=None)
        opening = Deferred.fromCoroutine(procedures.open(SimpleNamespace(session=session), 1, wanted))
        self.assertEqual([uri for uri, *_ in self.authorizer.answer(lambda uri: uri == "demo")], ["demo", "shop"])
        self.failureResultOf(opening, errors.Denied)

    def test_permission_lost_while_waiting_for_the_authorizer(self):
        session = self.eve.connection.session
        waiting = Deferred.fromCoroutine(authorize_async(session, "call", "room", "game.1"))
        self.core.sessions.rebind(session, attrs.evolve(session.identity, permissions=permissions_for(Permit(), "")))
        self.assertEqual(len(self.authorizer.answer(True)), 1)
        self.failureResultOf(waiting, errors.Denied)

    def test_will_is_authorized_again_after_its_session_has_ended(self):
        for allow in (False, True):
            client = self.core.connect("")
            client.send(kinds.WILL, "door", b"gone")
            self.authorizer.answer(True)
            session = client.connection.session
            client.disconnect()
            self.assertTrue(session.ended)
            self.assertEqual(self.authorizer.answer(allow), [("door", "publish", {})])
            self.assertEqual([message.body for message in self.boss.receive(kinds.EVENT)], [b"gone"] * allow)

    def test_cached_results_end_with_the_identity(self):
        for expected in (1, 0):
            self.eve.send(kinds.PUBLISH, "door")
            self.assertEqual(len(self.authorizer.answer({"allow": True, "cache": True})), expected)
        self.eve.send(kinds.REFRESH, "", {"token": "another"})
        seq = self.eve.send(kinds.PUBLISH, "door")
        self.assertEqual(len(self.authorizer.answer(False)), 1)
        self.assertIsNotNone(denial(self.eve, seq))


class WillHookTests(SynchronousTestCase):
    def test_will_passes_through_hooks_that_suspend(self):
        core = Core()
        waiting = Deferred()
        boss, eve = core.connect("boss"), core.connect("eve")
        boss.send(kinds.SUBSCRIBE, "door")
        eve.send(kinds.WILL, "door", b"gone")
        core.hooks.before_message = lambda session, message: Message(message.kind, message.name, b"seen")
        core.hooks.before_publish = lambda session, message: waiting.addCallback(lambda _: message)

        eve.disconnect()
        self.assertEqual(boss.receive(kinds.EVENT), [])
        waiting.callback(None)
        self.assertEqual([message.body for message in boss.receive(kinds.EVENT)], [b"seen"])


class ChosenReceiverTests(SynchronousTestCase):
    """An event for chosen receivers is delivered, but not stored in the channel's history."""

    def publish_to_bob(self, client):
        fields = {kinds.AUDIENCE: lambda session: session.user == "bob"}
        client.connection.receive(Message(kinds.PUBLISH, "news", b"private", fields=fields))

    def core(self, kind):
        return Core(Config(channels=(ChannelRule(pattern="news", history=ChannelHistory(kind=kind)),)))

    def test_others_cannot_read_it_later(self):
        for kind in ("memory", "durable"):
            core = self.core(kind)
            ann, bob, eve = (core.connect(user) for user in ("ann", "bob", "eve"))
            bob.send(kinds.SUBSCRIBE, "news")
            core.store()
            ann.send(kinds.PUBLISH, "news", b"public")
            self.publish_to_bob(ann)
            core.store()
            self.assertEqual([message.body for message in bob.receive(kinds.EVENT)], [b"public", b"private"])

            eve.send(kinds.HISTORY, "news")
            eve.send(kinds.LAST_VALUES, "news")
            eve.send(kinds.SUBSCRIBE, "news", {"last": 10})
            core.store()
            core.pass_time(0.2)
            seen = b"".join(message.body for message in eve.receive())
            self.assertIn(b"public", seen)
            self.assertNotIn(b"private", seen)

    def test_receiver_that_is_still_recovering_gets_it(self):
        core = self.core("durable")
        ann, bob = core.connect("ann"), core.connect("bob")
        bob.send(kinds.SUBSCRIBE, "news", {"last": 10})
        self.publish_to_bob(ann)
        self.assertEqual(bob.receive(kinds.EVENT), [])
        core.store()
        self.assertEqual([message.body for message in bob.receive(kinds.EVENT)], [b"private"])


class ResponseTopicTests(SynchronousTestCase):
    """Wildcards do not reach another client's MQTT response topics."""

    def setUp(self):
        self.node = MqttNode()
        self.owner = self.node.connected("owner", V5, properties={codec.REQUEST_RESPONSE_INFO: 1})
        self.topic = self.owner.welcome[3][codec.RESPONSE_INFO] + "x"
        self.owner.subscribe(self.topic.removesuffix("x") + "#")

    def respond(self):
        self.node.connected("service", V5).publish(self.topic, b"secret", retain=True)
        self.assertEqual(self.owner.receive(), [Published(self.topic, b"secret")])

    def test_patterns_of_the_native_protocol(self):
        eve = self.node.core.connect("eve")
        patterns = ("**", "*.*.x", "%24answer.**", "%24answer.*.x")
        for pattern in patterns:
            eve.send(kinds.SUBSCRIBE, pattern)
            eve.send(kinds.SUBSCRIBE, f"$group.g.{pattern}")
        self.respond()
        for pattern in patterns:
            eve.send(kinds.LAST_VALUES, pattern)
            eve.send(kinds.SUBSCRIBE, pattern, {"retained": True})
        self.node.core.pass_time(0.2)
        got = eve.receive()
        self.assertEqual({message.kind for message in got}, {kinds.REPLY})
        self.assertNotIn("secret", json.dumps([message.body.decode("latin-1") for message in got]))

    def test_shared_mqtt_subscriptions(self):
        eve = self.node.connected("eve", V5)
        eve.subscribe("$share/g/#")
        self.respond()
        service = self.node.connected("other", V5)
        service.publish("$private/x", b"hidden from wildcards")
        service.publish("public", b"1")
        self.assertEqual(eve.receive(), [Published("public", b"1")])


class ReauthorizationTests(SynchronousTestCase):
    """The authorizer decides about users, but not about guests."""

    def setUp(self):
        self.core = Core(AUTHORIZED)
        self.authorizer = Authorizer(self.core)
        self.core.hub.reconfigure(
            Config(auth=Auth(procedures=Procedures(authorizer="may", authorized_roles=("user",))))
        )
        self.client = guest(self.core, "", Permit(subscribe=("news", "tips"), bind=("**",)))
        self.session = self.client.connection.session
        for name in ("news", "tips"):
            self.client.send(kinds.SUBSCRIBE, name)
        self.client.receive()

    def test_bind_keeps_only_the_approved_subscriptions(self):
        self.client.send(kinds.BIND, "", {"user": "ann"})
        self.authorizer.answer(lambda uri: uri == "tips")
        self.assertEqual(list(self.session.subscriptions), ["tips"])
        self.assertEqual([message.kind for message in self.client.receive()], [kinds.UNSUBSCRIBE, kinds.REPLY])

    def test_subscriptions_end_if_the_authorizer_fails(self):
        self.client.send(kinds.BIND, "", {"user": "ann"})
        self.authorizer.answer({"allow": "perhaps"})
        self.assertEqual(list(self.session.subscriptions), [])

    def test_subscriptions_that_the_server_made_stay(self):
        self.core.node.subscribe(self.session, "alerts")
        self.core.node.subscribe_user("default", "ann", "team")
        self.client.send(kinds.BIND, "", {"user": "ann"})
        self.authorizer.answer(False)
        self.assertEqual(set(self.session.subscriptions), {"alerts", "team"})
