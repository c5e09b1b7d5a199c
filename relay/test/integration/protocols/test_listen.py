"""Tests for listeners on real sockets: address types, bind failures and reconfiguration at run time."""

from __future__ import annotations

import os
import socket
import stat
from pathlib import Path
from typing import Any

import msgspec
from autobahn.twisted.websocket import WebSocketClientFactory, WebSocketClientProtocol
from twisted.internet import reactor as installed
from twisted.internet.defer import Deferred
from twisted.internet.endpoints import clientFromString, connectProtocol
from twisted.internet.protocol import Protocol, connectionDone
from twisted.internet.task import deferLater
from twisted.python.failure import Failure
from twisted.trial.unittest import SynchronousTestCase, TestCase

from relay.config import Http, Limits, Listener, Slow, Timing, Tls, WebSocket
from relay.core.sessions.send_buffer import Flusher
from relay.errors import ConfigError
from relay.http.site import Route, Site
from relay.protocols.listener import ListenerService, endpoint_with_defaults, endpoint_words
from relay.test.support.fakes import FakeGate
from relay.test.support.fixtures.http import responding_with
from relay.test.support.fixtures.listener import binary_stream, echo, publication
from relay.test.support.fixtures.tls import Authority
from relay.test.support.polling import until_twisted
from relay.util.timer_wheel import TimerWheel
from relay.wire import kinds
from relay.wire.binary import encode_frame, encode_stream

reactor: Any = installed
ANYWHERE = "tcp:0:interface=127.0.0.1"


class StreamClient(Protocol):
    """The client's end of a stream. ``closed`` fires with all the data that it received."""

    def __init__(self) -> None:
        self.data = b""
        self.closed: Deferred[bytes] = Deferred()
        self._awaited_bytes = 0
        self._enough: Deferred[bytes] = Deferred()

    def receive(self, count: int) -> Deferred[bytes]:
        self._awaited_bytes = count
        self._enough = Deferred()
        self.dataReceived(b"")
        return self._enough

    def send(self, data: bytes) -> None:
        assert self.transport is not None
        self.transport.write(data)

    def close(self) -> None:
        assert self.transport is not None
        self.transport.loseConnection()

    def dataReceived(self, data: bytes) -> None:
        self.data += data
        if self._awaited_bytes and len(self.data) >= self._awaited_bytes:
            self._awaited_bytes = 0
            self._enough.callback(self.data)

    def connectionLost(self, reason: Failure = connectionDone) -> None:
        self.closed.callback(self.data)


def remove(path: str) -> None:
    Path(path).unlink(missing_ok=True)


class AddressTests(SynchronousTestCase):
    def test_missing_options_get_defaults(self):
        for address, expected in (
            ("tcp:80", "tcp:80:backlog=4096"),
            ("tcp6:80:interface=\\:\\:1", "tcp6:80:interface=\\:\\:1:backlog=4096"),
            ("tcp:80:backlog=5", "tcp:80:backlog=5"),
            ("unix:/run/relay.sock", "unix:/run/relay.sock:backlog=4096:mode=660:lockfile=0"),
            ("unix:/run/relay.sock:mode=600", "unix:/run/relay.sock:mode=600:backlog=4096:lockfile=0"),
            ("systemd:domain=INET:index=0", "systemd:domain=INET:index=0"),
        ):
            self.assertEqual(endpoint_with_defaults(Listener(address=address)), expected)

    def test_backslash_escapes_are_parsed(self):
        self.assertEqual(endpoint_words("a:b\\:c:d\\\\:e"), ["a", "b\\:c", "d\\\\", "e"])


class ListenCase(TestCase):
    def setUp(self) -> None:
        self.gate = FakeGate(echo)
        self.wheel = TimerWheel(reactor)
        self.wheel.start()
        self.addCleanup(self.wheel.stop)
        self.flusher = Flusher(lambda function: reactor.callLater(0, function))
        self.site = Site([Route("GET", "/", responding_with(b"the page"))])

    def service(self, address: str = ANYWHERE, limits: Limits | None = None, **options: Any) -> ListenerService:
        listener = Listener(address=address, **options)
        return ListenerService(
            listener, reactor, self.gate, self.flusher, self.wheel, limits or Limits(), Timing(), Slow(), self.site
        )

    def start(self, address: str = ANYWHERE, **options: Any) -> ListenerService:
        service = self.service(address, **options)
        service.startService()
        self.addCleanup(self.stop, service)
        return service

    async def stop(self, service: ListenerService) -> None:
        await service.stop_accepting()
        for connection in self.gate.connections:
            connection.peer.close(kinds.DRAIN)
        await until_twisted(reactor, lambda: not service.listener_context.open)

    async def connect(self, address: str) -> StreamClient:
        caller: StreamClient = await connectProtocol(clientFromString(reactor, address), StreamClient())
        self.addCleanup(self.disconnect, caller)
        return caller

    async def disconnect(self, caller: StreamClient) -> None:
        if not caller.closed.called:
            caller.close()
            await caller.closed

    async def check_echo(self, address: str) -> str:
        """Check that the listener at ``address`` echoes a frame, and return its transport's label."""
        caller = await self.connect(address)
        expected = encode_stream(publication())
        caller.send(binary_stream(publication()))
        self.assertEqual(await caller.receive(len(expected)), expected)
        label: str = self.gate.last.peer.transport
        return label

    def startup_error(self, service: ListenerService) -> str:
        """Return the one-line error with which ``service`` fails to start."""
        message = str(self.assertRaises(ConfigError, service.startService))
        self.assertNotIn("\n", message)
        return message


class KindsOfAddressTests(ListenCase):
    def tls_settings(self) -> Tls:
        names = self.mktemp(), self.mktemp()
        for name, data in zip(names, Authority("authority").issue("localhost"), strict=True):
            Path(name).write_bytes(data)
        return Tls(certificate=names[0], key=names[1])

    async def test_listens_on_tcp(self):
        service = self.start()
        self.assertEqual(await self.check_echo(f"tcp:127.0.0.1:{service.port()}"), "tcp")
        self.assertEqual(self.gate.asked, [("127.0.0.1", ANYWHERE)])

    async def test_listens_on_tcp_over_ipv6(self):
        service = self.start("tcp6:0:interface=\\:\\:1")
        self.assertEqual(await self.check_echo(f"tcp:\\:\\:1:{service.port()}"), "tcp")
        self.assertEqual(self.gate.last.peer.address, "::1")

    async def test_unix_socket_has_group_access_and_is_removed(self):
        path = f"/tmp/relay-{os.getpid()}-new.sock"
        service = self.start(f"unix:{path}")
        self.assertEqual(stat.S_IMODE(os.stat(path).st_mode), 0o660)
        self.assertEqual(await self.check_echo(f"unix:{path}"), "unix")
        self.assertEqual((self.gate.last.peer.address, self.gate.last.peer.local), ("", True))
        await service.stop_accepting()
        self.assertRaises(FileNotFoundError, os.stat, path)

    async def test_two_listeners_share_port_with_reuse_port(self):
        one = self.start(reuse_port=True)
        two = self.start(f"tcp:{one.port()}:interface=127.0.0.1", reuse_port=True)
        self.assertEqual(one.port(), two.port())
        self.assertEqual(await self.check_echo(f"tcp:127.0.0.1:{one.port()}"), "tcp")
        await one.stop_accepting()
        self.assertEqual(await self.check_echo(f"tcp:127.0.0.1:{two.port()}"), "tcp")

    async def test_one_port_serves_all_protocols(self):
        service = self.start(protocols=("relay", "http", "websocket"))
        address = f"tcp:127.0.0.1:{service.port()}"
        self.assertEqual(await self.check_echo(address), "tcp")
        caller = await self.connect(address)
        caller.send(b'{"kind":"publish","name":"room"}\n')
        self.assertEqual(await caller.receive(33), b'{"kind":"publish","name":"room"}\n')
        caller = await self.connect(address)
        caller.send(b"GET / HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n")
        self.assertTrue((await caller.closed).endswith(b"the page"))

    async def test_tls_listener_serves_twisted_client(self):
        service = self.start(tls=self.tls_settings())
        self.assertEqual(await self.check_echo(f"ssl:127.0.0.1:{service.port()}"), "tls")


class InTheWayTests(ListenCase):
    """Tests the errors that prevent a listener from starting."""

    def test_port_in_use_is_reported(self):
        service = self.start()
        self.assertIn(
            "ddress already in use", self.startup_error(self.service(f"tcp:{service.port()}:interface=127.0.0.1"))
        )

    def test_port_held_exclusively_is_reported(self):
        service = self.start()
        other = self.service(f"tcp:{service.port()}:interface=127.0.0.1", reuse_port=True)
        self.assertIn("ddress already in use", self.startup_error(other))

    def test_not_allowed(self):
        """The Unix socket is in a directory where no file can be created."""
        self.assertIn("cannot listen on unix:/proc/", self.startup_error(self.service("unix:/proc/relay.sock")))

    def test_invalid_address_is_reported(self):
        for address in ("8000", "tcp", "tcp:x", "tcp:99999999", "carrier:pigeon", "tcp:0:interface=999.1.1.1"):
            self.assertIn(address, self.startup_error(self.service(address)), address)

    def test_not_to_share(self):
        """``reuse_port`` is rejected for Unix sockets and invalid ports."""
        for address in ("unix:/tmp/relay.sock", "tcp:x", "tcp", "tcp:99999999"):
            self.assertIn(address, self.startup_error(self.service(address, reuse_port=True)), address)

    async def test_unix_in_use(self):
        """A Unix socket that is in use is left alone, but a stale one is replaced."""
        path = f"/tmp/relay-{os.getpid()}-use.sock"
        other = socket.socket(socket.AF_UNIX)
        other.bind(path)
        self.addCleanup(remove, path)
        other.listen(1)
        self.assertIn("ddress already in use", self.startup_error(self.service(f"unix:{path}")))
        other.close()
        self.start(f"unix:{path}")
        self.assertEqual(await self.check_echo(f"unix:{path}"), "unix")

    def test_not_a_socket(self):
        """A regular file at the socket's path is left alone."""
        path = self.mktemp()
        with open(path, "w") as file:
            file.write("precious")
        self.assertIn("not a socket", self.startup_error(self.service(f"unix:{path}")))
        self.assertTrue(os.path.exists(path))

    def test_unreadable_certificate_fails_early(self):
        self.assertRaises(ConfigError, self.service, tls=Tls(certificate="/nowhere", key="/nowhere"))

    def test_nothing_to_serve(self):
        """An HTTP listener without routes is an error."""
        self.site = None  # type: ignore[assignment]  # as tap would forget it
        self.assertRaises(ConfigError, self.service, protocols=("http",))


class LiveTests(ListenCase):
    async def test_stopped_listener_keeps_connections_and_restarts(self):
        service = self.start()
        port = service.port()
        caller = await self.connect(f"tcp:127.0.0.1:{port}")
        caller.send(binary_stream(publication()))
        await caller.receive(1)
        await service.stopService()
        with self.assertRaises(ConnectionRefusedError), socket.socket() as probe:
            probe.connect(("127.0.0.1", port))
        length = len(caller.data)
        caller.send(encode_stream(publication()))
        await caller.receive(length + 1)
        service.startService()
        await self.check_echo(f"tcp:127.0.0.1:{service.port()}")

    async def test_privileged_port_is_bound_once(self):
        service = self.service()
        service.privilegedStartService()
        port = service.port()
        service.startService()
        self.addCleanup(self.stop, service)
        self.assertEqual(service.port(), port)

    async def test_rejected_connection_is_closed_silently(self):
        service = self.start()
        self.gate.refuse["127.0.0.1"] = kinds.UNAUTHORIZED
        caller = await self.connect(f"tcp:127.0.0.1:{service.port()}")
        self.assertEqual(await caller.closed, b"")

    async def test_reconfiguration_keeps_socket(self):
        service = self.start(protocols=("websocket", "relay"))
        old = service.listener_context.listener
        changed = msgspec.structs.replace(old, websocket=WebSocket(path="/new"), slow=Slow(policy="latest"))
        limits = Limits(connections_max=1)
        self.assertTrue(service.reconfigure(changed, limits, Timing(), Slow()))
        await self.check_echo(f"tcp:127.0.0.1:{service.port()}")
        self.assertEqual(self.gate.last.peer.outbox.slow.policy, "latest")
        caller = await self.connect(f"tcp:127.0.0.1:{service.port()}")
        self.assertEqual(await caller.closed, b"")

    def test_needs_a_new_socket(self):
        """A change to the socket or its protocols is not applied live, and neither is the rest of that change."""
        service = self.start()
        old = service.listener_context.listener
        for changes in (
            {"address": "tcp:1"},
            {"backlog": 5},
            {"reuse_port": True},
            {"proxy_protocol": True},
            {"protocols": ("websocket",)},
            {"http": Http(metrics="off")},
            {"http": Http(page=False)},
            {"http": Http(api=False)},
            {"tls": Tls(certificate="a", key="b")},
        ):
            changed = msgspec.structs.replace(old, **changes)
            self.assertFalse(service.reconfigure(changed, Limits(connections_max=1), Timing(), Slow()))
            self.assertEqual((service.listener_context.listener, service.listener_context.limits), (old, Limits()))

    async def test_connections_over_accept_rate_are_closed(self):
        service = self.start(limits=Limits(accepts_per_s_max=3))
        callers = [await self.connect(f"tcp:127.0.0.1:{service.port()}") for _ in range(30)]
        for caller in callers:
            caller.send(binary_stream(publication()))
        await callers[0].receive(1)
        while service.listener_context.open + service.listener_context.refused < 30:
            await deferLater(reactor, 0.001)
        self.assertGreater(service.listener_context.refused, 0)
        self.assertGreaterEqual(service.listener_context.open, 3)

    async def test_goodbye_is_read(self):
        """A client that keeps sending during the close still reads the goodbye, instead of a TCP reset."""
        service = self.start()
        caller = await self.connect(f"tcp:127.0.0.1:{service.port()}")
        caller.send(binary_stream(publication()))
        await caller.receive(1)
        peer = self.gate.last.peer
        peer.send(b"goodbye")
        peer.close(kinds.KICKED)
        caller.send(b"x" * 300_000)
        self.assertTrue((await caller.closed).endswith(b"goodbye"))

    async def test_autobahn_client_interoperates(self):
        service = self.start(protocols=("http", "websocket"))
        frame = encode_frame(publication())
        gate = self.gate
        closed: Deferred[tuple[bool, int, str]] = Deferred()

        class Client(WebSocketClientProtocol):  # type: ignore[misc]  # autobahn has no types
            received: list[bytes]

            def onOpen(self) -> None:
                self.received = []
                self.sendMessage(frame, True)

            def onMessage(self, payload: bytes, isBinary: bool) -> None:  # noqa: N803 - autobahn's name
                self.received.append(payload)
                gate.last.peer.close(kinds.KICKED, "out")

            def onClose(self, wasClean: bool, code: int, reason: str) -> None:  # noqa: N803 - autobahn's name
                closed.callback((wasClean, code, reason))

        factory = WebSocketClientFactory(f"ws://127.0.0.1:{service.port()}/ws", protocols=[kinds.SUBPROTOCOL_BINARY])
        factory.protocol = Client
        client = await clientFromString(reactor, f"tcp:127.0.0.1:{service.port()}").connect(factory)
        self.assertEqual(await closed, (True, 4000 + kinds.KICKED, "out"))
        self.assertEqual(client.received, [frame])
