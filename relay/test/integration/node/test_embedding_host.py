"""Tests for what an application can do with its ``RelayService``: publish, call, authenticate and handle failures."""

import errno
from types import SimpleNamespace

import msgspec
from twisted.cred.checkers import InMemoryUsernamePasswordDatabaseDontUse
from twisted.cred.error import LoginDenied
from twisted.cred.portal import Portal
from twisted.internet import reactor
from twisted.internet.defer import Deferred, DeferredQueue
from twisted.internet.endpoints import TCP4ClientEndpoint, connectProtocol
from twisted.internet.protocol import Factory, Protocol

from relay import errors
from relay.compat.base import Integration
from relay.compat.registry import PLUGIN_INTEGRATIONS
from relay.config import Config, Listener
from relay.config.auth import Anonymous, Auth, Permit
from relay.config.cluster import Cluster, ClusterPeer
from relay.config.loader.load import mask_secrets
from relay.core.identity import Identity
from relay.core.permissions import permissions_for
from relay.core.sessions.connection import CLOSED
from relay.dialects.base import DialectProtocol
from relay.dialects.registry import SPECS_BY_NAME, DialectSpec
from relay.service import IIdentity, PortalAuthenticator
from relay.test.support.fixtures.embedded import CLIENTS, EmbeddedCase
from relay.test.support.polling import until_twisted
from relay.util.ports import free_port
from relay.wire.handshake import Hello


class PublishAndCallTests(EmbeddedCase):
    async def test_publication_reaches_a_subscriber(self):
        self.start()
        client = await self.connect()
        news = await client.subscribe("news")
        self.assertEqual(await self.service.publish("news", {"a": 1}), 1)
        self.assertEqual((await anext(news)).value, {"a": 1})

    async def test_call_returns_the_reply(self):
        self.start()
        client = await self.connect()
        await client.register("upper", lambda call: call.value.upper())
        reply = await self.service.call("upper", "hi", deadline_ms=30_000)
        self.assertEqual(reply.value, "HI")

    async def test_both_stay_in_their_realm(self):
        self.start()
        client = await self.connect()
        await client.register("upper", lambda call: call.value.upper())
        async with await client.subscribe("news"):
            self.assertEqual(await self.service.publish("news", "hi", realm="other"), 0)
        await self.assertFailure(self.service.call("upper", "hi", realm="other"), errors.NoProvider)

    def test_both_fail_before_the_start(self):
        self.create()
        self.failureResultOf(self.service.publish("news"), errors.Unavailable)
        self.failureResultOf(self.service.call("upper"), errors.Unavailable)

    async def test_both_fail_after_the_stop(self):
        self.start()
        await self.service.stopService()
        self.failureResultOf(self.service.publish("news"), errors.Unavailable)
        self.failureResultOf(self.service.call("upper"), errors.Unavailable)


class PluginObjectTests(EmbeddedCase):
    async def test_hook_of_a_plugin_object_runs(self):
        def refuse(session, message):
            raise errors.Denied("not today")

        self.start(SimpleNamespace(name="censor", before_publish=refuse))
        client = await self.connect()
        with self.assertRaisesRegex(errors.Denied, "not today"):
            await client.publish("news", "hi")

    def test_plugin_object_is_checked(self):
        plugin = SimpleNamespace(name="censor", before_publsh=None)
        self.assertRaisesRegex(errors.ConfigError, "before_publish", self.start, plugin)

    def test_late_plugin_is_refused(self):
        self.start()
        self.assertRaisesRegex(RuntimeError, "before you start", self.service.add_plugin, SimpleNamespace(name="late"))


class PortalTests(EmbeddedCase):
    def setUp(self):
        self.logouts = []
        users = InMemoryUsernamePasswordDatabaseDontUse()
        for user in (b"ann", b"banned", b"broken"):
            users.addUser(user, b"secret")
        self.start(PortalAuthenticator(Portal(self, [users])), auth=Auth(anonymous=Anonymous(enabled=True)))

    def requestAvatar(self, avatar_id, mind, *interfaces):  # noqa: N802 - Twisted's name
        self.assertEqual(interfaces, (IIdentity,))
        if avatar_id == b"banned":
            raise LoginDenied
        identity = Identity("ann", "default", permissions_for(Permit(publish=("news",)), "ann"), "portal")
        return IIdentity, identity if avatar_id == b"ann" else None, lambda: self.logouts.append(avatar_id)

    async def test_client_gets_the_permissions_of_its_avatar(self):
        client = await self.connect(user="ann", password="secret")
        await client.publish("news", "hi")
        with self.assertRaises(errors.Denied):
            await client.publish("other", "hi")

    async def test_avatar_is_released(self):
        await self.connect(user="ann", password="secret")
        self.assertEqual(self.logouts, [b"ann"])

    async def test_wrong_password_does_not_make_a_guest(self):
        with self.assertRaises(errors.Unauthenticated):
            await self.connect(user="ann", password="wrong")

    async def test_name_without_password_is_refused(self):
        with self.assertRaises(errors.Unauthenticated):
            await self.connect(user="ann")

    async def test_realm_can_deny_a_login(self):
        with self.assertRaisesRegex(errors.Unauthenticated, "does not allow"):
            await self.connect(user="banned", password="secret")

    async def test_avatar_that_is_no_identity_admits_nobody(self):
        peer = SimpleNamespace(listener="clients")
        with self.assertRaises(errors.AuthUnavailable):
            await self.service.getServiceNamed("auth").identify(Hello(user="broken", password="secret"), peer)
        self.assertEqual(len(self.flushLoggedErrors(TypeError)), 1)


class RawConnection(Protocol):
    def __init__(self):
        self.received = DeferredQueue()
        self.lost = Deferred()

    def dataReceived(self, data):
        self.received.put(data)

    def connectionLost(self, reason):
        self.lost.callback(None)


class StopTests(EmbeddedCase):
    async def test_idle_http_connection_is_closed(self):
        self.start()
        connection = await connectProtocol(TCP4ClientEndpoint(reactor, "127.0.0.1", self.port), RawConnection())
        connection.transport.write(b"GET /healthz HTTP/1.1\r\nHost: localhost\r\n\r\n")
        await connection.received.get()
        context = self.service.listener("clients").listener_context
        await self.service.stopService()
        self.assertEqual(context.open, 0)
        await connection.lost

    async def test_idle_connection_to_a_webhook_is_closed(self):
        self.start()
        server = RawConnection()
        port = reactor.listenTCP(0, Factory.forProtocol(lambda: server), interface="127.0.0.1")
        self.addCleanup(port.stopListening)
        agent = self.service.getServiceNamed("routing").http_client()
        response = agent.request(b"GET", b"http://127.0.0.1:%d/" % port.getHost().port)
        await server.received.get()
        server.transport.write(b"HTTP/1.1 204 No Content\r\n\r\n")
        await response
        await self.service.stopService()
        await server.lost


class FatalErrorTests(EmbeddedCase):
    def setUp(self):
        self.fatal_errors = DeferredQueue()
        self.disk_error = OSError(errno.EIO, "Input/output error")

    def start_cluster(self, listen="tcp:0:interface=127.0.0.1"):
        # The second node never runs. It only makes the first one keep its data in replicas.
        absent = ClusterPeer(node=2, address=f"tcp:127.0.0.1:{free_port()}", voter=False)
        peers = (ClusterPeer(node=1, address=f"tcp:127.0.0.1:{free_port()}"), absent)
        cluster = Cluster(node=1, listen=listen, peers=peers, secret="s" * 32)
        self.start(on_fatal=self.fatal_errors.put, cluster=cluster)

    async def assert_stops_with(self, error_class):
        self.assertIsInstance(await self.fatal_errors.get(), error_class)
        self.failureResultOf(self.service.publish("news"), errors.Unavailable)
        await self.service.stopService()
        self.assertFalse(self.service.parts.running)
        self.assertEqual(self.fatal_errors.pending, [])

    async def test_failed_store_stops_the_node_and_is_reported_once(self):
        self.start(on_fatal=self.fatal_errors.put)
        store = self.service.getServiceNamed("storage").stores._sqlite
        store.fail(self.disk_error)
        store.fail(self.disk_error)
        await self.assert_stops_with(OSError)

    async def test_clients_are_disconnected_before_the_report(self):
        self.start(on_fatal=lambda error: self.fatal_errors.put(connection.state))
        context = self.service.listener("clients").listener_context
        await self.connect()
        [connection] = context.gate.connections
        self.service.getServiceNamed("storage").stores._sqlite.fail(self.disk_error)
        self.assertEqual(await self.fatal_errors.get(), CLOSED)

    async def test_failed_raft_log_stops_the_node(self):
        self.start_cluster()
        self.service.getServiceNamed("cluster")._service.storage.stores.log.fail(self.disk_error)
        await self.assert_stops_with(OSError)

    async def test_failed_replica_stops_the_node(self):
        self.start_cluster()
        replicas = self.service.getServiceNamed("cluster").stores._replicas
        await until_twisted(reactor, lambda: replicas)
        replicas[0].fail(self.disk_error)
        await self.assert_stops_with(OSError)

    async def test_node_that_cannot_join_its_cluster_stops(self):
        taken = reactor.listenTCP(0, Factory(), interface="127.0.0.1")
        self.addCleanup(taken.stopListening)
        self.start_cluster(f"tcp:{taken.getHost().port}:interface=127.0.0.1")
        await self.assert_stops_with(errors.ConfigError)

    async def test_failed_plugin_is_reported(self):
        self.start(on_fatal=self.fatal_errors.put)
        self.service.parts.plugin_failed()
        await self.assert_stops_with(errors.ConfigError)


class ToySettings(msgspec.Struct):
    width: int = 80


class ToyIntegration(Integration):
    dialects = (DialectSpec(name="toy", protocol="toy", first=(b"TOY",), stream=DialectProtocol),)
    settings_type = ToySettings


class ProtocolSettingsTests(EmbeddedCase):
    def setUp(self):
        PLUGIN_INTEGRATIONS["toy"] = ToyIntegration()
        self.addCleanup(PLUGIN_INTEGRATIONS.pop, "toy")
        SPECS_BY_NAME["toy"] = ToyIntegration.dialects[0]
        self.addCleanup(SPECS_BY_NAME.pop, "toy")

    def start_with(self, **settings):
        listener = Listener(name="clients", address=CLIENTS.address, protocols=("toy",))
        self.start(listeners=(listener,), protocol_settings=settings)
        return self.service.listener("clients").listener_context.protocol_settings

    def test_defaults_apply_without_an_entry(self):
        self.assertEqual(self.start_with(), {"toy": ToySettings(80)})

    def test_protocol_sees_reloaded_settings(self):
        settings = self.start_with(toy={"width": 40})
        config = msgspec.structs.replace(self.service.config, protocol_settings={"toy": {"width": 60}})
        self.service.parts.reconfigure(config)
        self.assertEqual(settings, {"toy": ToySettings(60)})

    def test_wrong_type_is_refused(self):
        with self.assertRaisesRegex(errors.ConfigError, r"protocol_settings.toy: Expected `int`.*width"):
            self.start_with(toy={"width": "wide"})

    def test_unknown_setting_is_refused(self):
        with self.assertRaisesRegex(errors.ConfigError, "no setting 'widht'; use width"):
            self.start_with(toy={"widht": 40})

    def test_entry_without_plugin_is_refused(self):
        with self.assertRaisesRegex(errors.ConfigError, "protocol_settings.tyo: no installed plugin"):
            self.start_with(tyo={"width": 40})

    def test_values_are_never_displayed(self):
        config = Config(protocol_settings={"toy": {"words": ["swordfish"]}})
        self.assertNotIn("swordfish", repr(config) + repr(mask_secrets(config).protocol_settings))
