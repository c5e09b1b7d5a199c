"""``RelayService`` inside an application's process, with the application's own ports."""

import gc
import os
import signal
import sys
from pathlib import Path

from twisted.internet import reactor
from twisted.internet.endpoints import TCP4ServerEndpoint
from twisted.logger import globalLogPublisher
from twisted.trial.unittest import TestCase

from relay.bench.certificates import make_certificate
from relay.client.options import ClientOptions, KcpSettings, TlsFiles
from relay.client.tx import connect
from relay.config import Config, Listener, Timing
from relay.config.auth import Auth, Jwt
from relay.config.kcp import Kcp
from relay.config.tls import Tls
from relay.config.types import SecretRef
from relay.errors import ConfigError
from relay.protocols.factories import KcpProtocol, QuicProtocol, StreamFactory, UdpProtocol
from relay.service import RelayService

LOOPBACK = "tcp:0:interface=127.0.0.1"


def process_state():
    return (
        [signal.getsignal(each) for each in (signal.SIGHUP, signal.SIGTERM, signal.SIGINT, signal.SIGUSR1)],
        list(globalLogPublisher._observers),
        (gc.get_threshold(), gc.get_freeze_count()),
        reactor.seconds,
        list(sys.path),
    )


class EmbeddedTests(TestCase):
    timeout = 60

    def service(self, *listeners, **settings):
        listeners = listeners or (Listener(name="clients", address=LOOPBACK),)
        config = Config(
            data=self.mktemp(), listeners=listeners, auth=Auth(allow_anonymous=True), timing=Timing(unready_s=0),
            **settings,
        )  # fmt: skip
        service = RelayService(config, reactor)
        self.addCleanup(lambda: service.running and service.stopService())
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
        before = process_state()
        services = [self.service(), self.service()]
        for service in services:
            await self.assert_serves(f"tcp://127.0.0.1:{service.listener('clients').port()}")
        self.assertEqual(process_state(), before)
        await services[0].stopService()
        await self.assert_serves(f"tcp://127.0.0.1:{services[1].listener('clients').port()}")

    def test_every_service_has_a_name(self):
        service = self.service()
        for name in ("routing", "signaling", "admin", "listeners", "clients"):
            self.assertEqual(service.getServiceNamed(name).name, name)
        self.assertEqual([each for each in service.parts if not each.name], [])
        self.assertRaises(KeyError, service.getServiceNamed, "cluster")

    def test_invalid_configuration_is_rejected(self):
        with self.assertRaisesRegex(ConfigError, "workers: an embedded node runs in one process"):
            self.service(Listener(address="tcp:1:interface=127.0.0.1"), workers=2)
        with self.assertRaisesRegex(ConfigError, "at least one listener"):
            RelayService(Config(listeners=()))
        with self.assertRaisesRegex(ConfigError, r"listeners\[0\].backlog"):
            self.service(Listener(address=LOOPBACK, backlog=-1))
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
