"""Tests for embedding ``RelayService`` in an application's process, on the application's own ports."""

import gc
import os
import shutil
import signal
import sys
import tempfile
from pathlib import Path

from twisted.application.service import MultiService
from twisted.internet import reactor
from twisted.internet.address import IPv4Address
from twisted.internet.endpoints import TCP4ServerEndpoint, serverFromString
from twisted.internet.ssl import CertificateOptions
from twisted.internet.task import deferLater
from twisted.internet.testing import StringTransport
from twisted.logger import globalLogPublisher
from twisted.protocols.tls import TLSMemoryBIOFactory
from twisted.trial.unittest import TestCase

from relay.bench.certificates import make_certificate
from relay.client.options import ClientOptions, KcpSettings, TlsFiles
from relay.client.tx import connect
from relay.config import Config, Http, Listener, Timing
from relay.config.auth import Auth, Jwt
from relay.config.cluster import Cluster
from relay.config.kcp import Kcp
from relay.config.tls import Tls
from relay.config.types import SecretRef
from relay.errors import ConfigError
from relay.node.embedded import NOT_RUNNING
from relay.node.listeners import ListenersService
from relay.protocols.factories import KcpProtocol, QuicProtocol, StreamFactory, UdpProtocol
from relay.service import RelayService

LOOPBACK = "tcp:0:interface=127.0.0.1"


def process_state():
    return (
        [signal.getsignal(number) for number in (signal.SIGHUP, signal.SIGTERM, signal.SIGINT, signal.SIGUSR1)],
        list(globalLogPublisher._observers),
        (gc.get_threshold(), gc.get_freeze_count()),
        reactor.seconds,
        list(sys.path),
        sys.getswitchinterval(),
    )


class EmbeddedTests(TestCase):
    timeout = 60

    def service(self, *listeners, start=True, unready_s=0, **settings):
        listeners = listeners or (Listener(name="clients", address=LOOPBACK),)
        config = Config(
            data=self.mktemp(),
            listeners=listeners,
            auth=Auth(allow_anonymous=True),
            timing=Timing(unready_s=unready_s),
            **settings,
        )
        service = RelayService(config, reactor)
        self.addCleanup(service.stopService)
        if start:
            service.startService()
        return service

    async def assert_serves(self, url, **options):
        """Check that a client can register a procedure and call it."""
        client = await connect(reactor, url, options=ClientOptions(**options))
        try:
            await client.register("upper", lambda call: call.value.upper())
            self.assertEqual((await client.call("upper", "hi")).value, "HI")
        finally:
            await client.close()

    async def test_two_services_leave_the_process_alone(self):
        self.addCleanup(sys.setswitchinterval, sys.getswitchinterval())
        sys.setswitchinterval(0.004)
        before = process_state()
        services = [self.service(), self.service()]
        self.assertIsNotNone(services[0].getServiceNamed("storage").stores.history_durable)  # starts its threads
        for service in services:
            await self.assert_serves(f"tcp://127.0.0.1:{service.listener('clients').port()}")
        self.assertEqual(process_state(), before)
        await services[0].stopService()
        await self.assert_serves(f"tcp://127.0.0.1:{services[1].listener('clients').port()}")

    def test_two_services_can_have_one_parent(self):
        parent = MultiService()
        for _ in range(2):
            self.service(start=False).setServiceParent(parent)
        self.assertEqual(len(list(parent)), 2)

    async def test_a_service_stops_once_and_for_good(self):
        service = self.service()
        routing = service.getServiceNamed("routing")
        stops = []
        stop = routing.stopService
        routing.stopService = lambda: stops.append(stop())
        service.stopService()
        await service.stopService()
        self.assertEqual(len(stops), 1)
        await service.stopService()
        self.assertEqual(len(stops), 1)
        self.assertRaisesRegex(RuntimeError, "cannot be started again", service.startService)
        self.assertRaisesRegex(ConfigError, "has been stopped", service.reload)

    async def test_no_client_is_accepted_after_a_plugin_has_failed(self):
        service = self.service(Listener(name="web", address=LOOPBACK, protocols=("http",)), unready_s=0.5)
        service.parts.plugin_failed()
        await deferLater(reactor, 0)
        self.assertEqual(service.listener("web").port(), 0)
        self.assertIs(service.admin_route(None), NOT_RUNNING)

    def test_settings_without_effect_are_rejected(self):
        for http, message in (
            (Http(files="."), "an admin listener serves no files"),
            (Http(metrics="public", metrics_networks=("10.0.0.0/8",)), "has no effect with metrics: public"),
        ):
            with self.assertRaisesRegex(ConfigError, message):
                self.service(Listener(address=LOOPBACK, protocols=("admin",), http=http))

    def test_every_service_has_a_name(self):
        service = self.service()
        for name in ("routing", "signaling", "admin", "listeners", "clients"):
            self.assertEqual(service.getServiceNamed(name).name, name)
        self.assertEqual([part for part in service.parts if not part.name], [])
        self.assertRaises(KeyError, service.getServiceNamed, "cluster")

    def test_invalid_configuration_is_rejected(self):
        with self.assertRaisesRegex(ConfigError, "workers: an embedded node runs in one process"):
            self.service(Listener(address="tcp:1:interface=127.0.0.1"), workers=2)
        with self.assertRaisesRegex(ConfigError, "at least one listener"):
            RelayService(Config(listeners=()))
        with self.assertRaisesRegex(ConfigError, r"listeners\[0\].backlog"):
            self.service(Listener(address=LOOPBACK, backlog=-1))
        with self.assertRaisesRegex(ConfigError, "cluster.listen: only a listener can be external"):
            self.service(cluster=Cluster(listen="external", secret="s" * 32))
        with self.assertRaisesRegex(ConfigError, "there is no protocol 'mqt'"):
            self.service(Listener(address=LOOPBACK, protocols=("mqt",)))

    def test_secret_references_are_resolved_once(self):
        self.patch(os, "environ", {"SECRET": "s" * 32})
        config = Config(auth=Auth(jwt=(Jwt(algorithms=("HS256",), secret=SecretRef(env="SECRET")),)))
        self.assertEqual(RelayService(RelayService(config).config).config.auth.jwt[0].secret, "s" * 32)

    def test_reload_applies_the_file(self):
        path = Path(self.mktemp() + ".yaml")
        text = f"data: {Path(self.mktemp()).absolute()}\nlisteners: [{{address: '{LOOPBACK}'}}]\n"
        path.write_text(text)
        service = RelayService.from_file(path, reactor)
        self.addCleanup(service.stopService)
        service.startService()
        path.write_text(text + "limits: {frames_per_s_max: 5}\n")
        self.assertEqual(service.reload(), (["limits.frames_per_s_max"], []))
        self.assertRaisesRegex(ConfigError, "no file to reload", self.service().reload)

    async def test_stream_factory_on_an_endpoint_of_the_application(self):
        service = self.service(Listener(name="own", address="external", protocols=("relay", "websocket")))
        port = await TCP4ServerEndpoint(reactor, 0, interface="127.0.0.1").listen(StreamFactory(service, "own"))
        self.addCleanup(port.stopListening)
        await self.assert_serves(f"tcp://127.0.0.1:{port.getHost().port}")
        await self.assert_serves(f"ws://127.0.0.1:{port.getHost().port}/ws")

    async def test_stream_factory_on_tls_and_unix_endpoints(self):
        factory = StreamFactory(self.service(Listener(name="own", address="external")), "own")
        directory = tempfile.mkdtemp()  # the path of a Unix socket must be short
        self.addCleanup(shutil.rmtree, directory)
        certificate, key = make_certificate(directory)
        description = f"ssl:0:interface=127.0.0.1:privateKey={key}:certKey={certificate}"
        port = await serverFromString(reactor, description).listen(factory)
        self.addCleanup(port.stopListening)
        await self.assert_serves(f"tls://127.0.0.1:{port.getHost().port}", tls=TlsFiles(ca=certificate))
        self.addCleanup(reactor.listenUNIX(f"{directory}/socket", factory).stopListening)
        await self.assert_serves(f"unix:{directory}/socket")

    def assert_rejects(self, factory):
        transport = StringTransport()
        wrapper = TLSMemoryBIOFactory(CertificateOptions(), False, factory)
        wrapper.buildProtocol(IPv4Address("TCP", "127.0.0.1", 1)).makeConnection(transport)
        self.assertTrue(transport.disconnecting)

    def test_stream_factory_rejects_clients_until_the_service_runs(self):
        service = self.service(Listener(name="own", address="external"), start=False)
        self.assert_rejects(StreamFactory(service, "own"))
        service.privilegedStartService()
        self.assert_rejects(StreamFactory(service, "own"))

    async def test_ports_follow_a_listener_that_is_removed_and_added_again(self):
        service = self.service(
            Listener(name="stream", address="external"), Listener(name="udp", address="external", transport="udp")
        )
        port = reactor.listenUDP(0, UdpProtocol(service, "udp"), interface="127.0.0.1")
        self.addCleanup(port.stopListening)
        service.parts[ListenersService].reconfigure(Config(listeners=()))
        self.assert_rejects(StreamFactory(service, "stream"))
        service.parts[ListenersService].reconfigure(service.config)
        await self.assert_serves(f"udp://127.0.0.1:{port.getHost().port}")
        await service.stopService()

    def test_stopped_admin_listener_closes_after_the_next_response(self):
        listener = self.service(Listener(name="admin", address="external", protocols=("admin",))).listener("admin")
        transport = StringTransport()
        transport.setTcpNoDelay = lambda enabled: None
        transport.protocol = listener.factory.buildProtocol(IPv4Address("TCP", "127.0.0.1", 1))
        transport.protocol.makeConnection(transport)
        for closed in (False, True):
            transport.protocol.dataReceived(b"GET /healthz HTTP/1.1\r\nHost: localhost\r\n\r\n")
            self.assertEqual(transport.disconnecting, closed)
            listener.listener_context.http.stop()
        transport.protocol.connectionLost(None)
        self.assertEqual((transport.value().count(b"200 OK"), listener.listener_context.open), (2, 0))

    def test_wrong_listener_is_reported(self):
        service = self.service()
        self.assertRaisesRegex(ConfigError, "has clients", StreamFactory(service, "other").doStart)
        self.assertRaisesRegex(ConfigError, "needs transport: kcp", KcpProtocol(service, "clients").startProtocol)

    async def assert_serves_datagrams(self, protocol_class, settings, **options):
        transport = protocol_class.transport_name
        service = self.service(Listener(name="own", address="external", transport=transport, **settings))
        protocol = protocol_class(service, "own")
        port = reactor.listenUDP(0, protocol, interface="127.0.0.1")
        self.addCleanup(port.stopListening)
        await self.assert_serves(f"{transport}://127.0.0.1:{port.getHost().port}", **options)
        await service.stopService()

    async def test_udp_protocol_with_listen_udp(self):
        await self.assert_serves_datagrams(UdpProtocol, {})

    async def test_kcp_protocol_with_listen_udp(self):
        await self.assert_serves_datagrams(KcpProtocol, {"kcp": Kcp(key="secret")}, kcp=KcpSettings(key="secret"))

    async def test_quic_protocol_with_listen_udp(self):
        certificate, key = make_certificate(os.path.dirname(self.mktemp()))
        settings = {"tls": Tls(certificate=certificate, key=key)}
        await self.assert_serves_datagrams(QuicProtocol, settings, tls=TlsFiles(ca=certificate))
