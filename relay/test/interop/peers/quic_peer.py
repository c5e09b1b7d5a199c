"""The relay server process for the QUIC interop tests and benchmarks.

    python -m relay.test.interop.peers.quic_peer FOLDER '[{"serve": "echo", "settings": {}}, …]'

The command creates a certificate in FOLDER, opens one port for each list entry, prints the port numbers as JSON, and
serves until its standard input closes. Each port is a real ``QuicPort`` on relay's reactor. ``serve`` is one of:

- ``echo``: echoes the bytes of the session's stream.
- ``flow``: reads two eight-byte numbers, which are the bytes to send back and the bytes to receive first.
- ``gate``: speaks relay's stream protocol, and echoes each message on the path it arrived on.
"""

from __future__ import annotations

import json
import os
import sys
import time
from typing import Any

import msgspec
from twisted.internet.interfaces import IAddress, IProtocol
from twisted.internet.protocol import Protocol

from relay.bench.certificates import make_certificate
from relay.config import Limits, Listener, Slow, Timing, Tls
from relay.config.quic import Quic
from relay.core.sessions.send_buffer import Flusher
from relay.protocols.datagram.sockets import DatagramSocket, bound_socket
from relay.protocols.detection import ProtocolDetectorFactory
from relay.protocols.listener_context import ListenerContext, host_of
from relay.protocols.quic.endpoint import certificate_of, server_configuration
from relay.protocols.quic.port import QuicPort
from relay.test.interop.peers.kcp_peer import Counted, Echo
from relay.test.support.fakes import FakeGate
from relay.util.timer_wheel import TimerWheel
from relay.wire.binary import encode_stream
from relay.wire.message import Message, is_loose

CHUNK = bytes(index * 7 >> 3 & 0xFF for index in range(65_536))


class Flow(Counted):
    """Receives the announced number of bytes, and then sends the requested number."""

    def __init__(self, listener_context: ListenerContext, host: str) -> None:
        super().__init__(listener_context, host)
        self.head = b""
        self.to_send = self.to_receive = 0
        self.paused = False

    def connectionMade(self) -> None:
        transport: Any = self.transport
        transport.registerProducer(self, True)

    def dataReceived(self, data: bytes) -> None:
        size = len(data)
        if len(self.head) < 16:
            missing = 16 - len(self.head)
            self.head += data[:missing]
            size = max(0, size - missing)
            if len(self.head) < 16:
                return
            self.to_send = int.from_bytes(self.head[:8])
            self.to_receive = int.from_bytes(self.head[8:])
        self.to_receive -= size
        if self.to_receive <= 0:
            self.resumeProducing()

    def pauseProducing(self) -> None:
        self.paused = True

    def resumeProducing(self) -> None:
        self.paused = False
        transport: Any = self.transport
        while self.to_send > 0 and self.to_receive <= 0 and not self.paused:
            chunk = CHUNK[: self.to_send]
            self.to_send -= len(chunk)
            transport.write(chunk)

    def stopProducing(self) -> None:
        pass


PROTOCOLS: dict[str, type[Counted]] = {"echo": Echo, "flow": Flow}


class PlainFactory(ProtocolDetectorFactory):
    """Applies the real admission control, and then builds a plain protocol."""

    def __init__(self, listener_context: ListenerContext, protocol_class: type[Counted]) -> None:
        super().__init__(listener_context)
        self.protocol_class = protocol_class

    def buildProtocol(self, addr: IAddress | None) -> IProtocol | None:
        host = host_of(addr)
        if not self.admits(host):
            return None
        self.listener_context.add_connection(host)
        return self.protocol_class(self.listener_context, host)


def send_back(connection: Any, message: Message) -> None:
    """Echo a message on the path that it arrived on."""
    peer = connection.peer
    if is_loose(message, peer.apart):
        peer.loose(encode_stream(message), None)
    else:
        peer.send(peer.encode(message))


def listen(reactor: Any, folder: str, serve: str, settings: Quic) -> QuicPort:
    paths = f"{folder}/certificate.pem", f"{folder}/key.pem"
    tls = Tls(certificate=paths[0], key=paths[1])
    loaded = certificate_of(tls)
    wheel = TimerWheel(reactor)
    wheel.start()
    flusher = Flusher(getattr(reactor, "callAtTurnEnd", None) or (lambda function: reactor.callLater(0, function)))
    listener = Listener(address="udp:127.0.0.1:0", transport="quic", tls=tls, quic=settings)
    limits = Limits(connections_max=1_000_000, accepts_per_s_max=1_000_000)
    listener_context = ListenerContext(listener, FakeGate(send_back), flusher, wheel, reactor, limits, Timing(), Slow())
    factory = (
        ProtocolDetectorFactory(listener_context)
        if serve == "gate"
        else PlainFactory(listener_context, PROTOCOLS[serve])
    )
    configuration = server_configuration(loaded, settings, None)
    port = QuicPort(factory, settings, lambda: configuration, reactor, time.monotonic, os.urandom)
    port.open(DatagramSocket(bound_socket(listener.address), reactor, port.receive))
    port.startListening()
    return port


def main() -> int:
    from relay.reactor.uv import install

    install()
    from twisted.internet import reactor as installed
    from twisted.internet.stdio import StandardIO

    reactor: Any = installed
    folder = sys.argv[1]
    make_certificate(folder)
    specs = json.loads(sys.argv[2])
    ports = [
        listen(reactor, folder, spec["serve"], msgspec.convert(spec.get("settings", {}), Quic)).getHost().port
        for spec in specs
    ]

    class StopOnEof(Protocol):
        """Stops the reactor when standard input closes."""

        def connectionLost(self, reason: Any = None) -> None:
            reactor.stop()

    StandardIO(StopOnEof())
    print(json.dumps(ports), flush=True)
    reactor.run()
    return 0


if __name__ == "__main__":
    sys.exit(main())
