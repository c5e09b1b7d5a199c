"""relay's side of the KCP interop tests and benchmarks: a server process and an asyncio client.

    python -m relay.test.interop.peers.kcp_peer '[{"settings": {"cipher": "null"}, "serve": "echo", "loss": 0}, …]'
    [--reactor epoll]

The command opens one port for each list entry, prints the port numbers as JSON, and serves until its standard input
closes. ``serve`` is ``echo`` or ``discard``. Each port is a real ``KcpPort`` with plain Twisted protocols.
"""

from __future__ import annotations

import asyncio
import json
import os
import random
import sys
import time
from collections.abc import Callable, Sequence
from typing import Any

import msgspec
from twisted.internet.interfaces import IAddress, IProtocol
from twisted.internet.protocol import Protocol

from relay.client.aio import AsyncioRuntime
from relay.client.options import DATAGRAM_BUFFER_BYTES, ClientOptions, KcpSettings
from relay.client.transports.kcp import KcpConnection
from relay.config import Limits, Listener, Slow, Timing
from relay.config.kcp import Kcp
from relay.core.sessions.send_buffer import Flusher
from relay.protocols.datagram.sockets import Address, DatagramSocket, bound_socket
from relay.protocols.detection import ProtocolDetectorFactory
from relay.protocols.kcp.endpoint import cipher_for, options_of
from relay.protocols.kcp.port import KcpPort
from relay.protocols.listener_context import ListenerContext, host_of
from relay.test.support.fakes import FakeGate
from relay.util.timer_wheel import TimerWheel
from relay.wire.kcp import smux


class Counted(Protocol):
    """Releases its place in the listener's connection count when it closes."""

    def __init__(self, listener_context: ListenerContext, host: str) -> None:
        self.listener_context = listener_context
        self.host = host

    def connectionLost(self, reason: Any = None) -> None:
        self.listener_context.remove_connection(self.host)


class Echo(Counted):
    """Echoes data, and stops reading while the peer does not read."""

    def connectionMade(self) -> None:
        transport: Any = self.transport
        transport.registerProducer(self, True)

    def dataReceived(self, data: bytes) -> None:
        transport: Any = self.transport
        transport.write(data)

    def pauseProducing(self) -> None:
        transport: Any = self.transport
        transport.pauseProducing()

    def resumeProducing(self) -> None:
        transport: Any = self.transport
        transport.resumeProducing()

    def stopProducing(self) -> None:
        pass


class Discard(Counted):
    def dataReceived(self, data: bytes) -> None:
        pass


PROTOCOLS: dict[str, type[Counted]] = {"echo": Echo, "discard": Discard}


class PlainFactory(ProtocolDetectorFactory):
    """Applies the real admission control, and then builds a plain protocol."""

    kind: type[Counted] = Echo

    def buildProtocol(self, addr: IAddress | None) -> IProtocol | None:
        host = host_of(addr)
        if not self.admits(host):
            return None
        self.listener_context.add_connection(host)
        protocol: Any = self.kind(self.listener_context, host)
        return protocol  # type: ignore[no-any-return]  # Twisted's Protocol provides it


class LossySocket(DatagramSocket):
    """Drops ``loss`` percent of the outgoing datagrams."""

    loss = 0

    def send(self, datagrams: Sequence[bytes], place: Address) -> None:
        if self.loss:
            datagrams = [datagram for datagram in datagrams if random.randrange(100) >= self.loss]
        super().send(datagrams, place)


def listen(reactor: Any, settings: Kcp, serve: str = "echo", loss: int = 0) -> KcpPort:
    listener = Listener(name="kcp", address="udp:127.0.0.1:0", transport="kcp", kcp=settings)
    wheel = TimerWheel(reactor)
    limits = Limits(connections_max=100_000, accepts_per_s_max=100_000)
    listener_context = ListenerContext(
        listener,
        FakeGate(),
        Flusher(lambda function: reactor.callLater(0, function)),
        wheel,
        reactor,
        limits,
        Timing(),
        Slow(),
    )
    factory = PlainFactory(listener_context)
    factory.kind = PROTOCOLS[serve]
    port = KcpPort(factory, settings, options_of(settings), cipher_for(settings), reactor, time.monotonic, os.urandom)
    opened = LossySocket(bound_socket(listener.address), reactor, port.receive)
    opened.loss = loss
    port.open(opened)
    port.startListening()
    return port


def main(arguments: list[str]) -> None:
    name = arguments[arguments.index("--reactor") + 1] if "--reactor" in arguments else "uv"
    if name == "uv":
        from relay.reactor import uv

        uv.install()
    from twisted.internet import reactor as installed
    from twisted.internet.stdio import StandardIO

    reactor: Any = installed
    ports = [
        listen(reactor, msgspec.convert(spec["settings"], Kcp), spec.get("serve", "echo"), spec.get("loss", 0))
        for spec in json.loads(arguments[0])
    ]

    class StopOnEof(Protocol):
        """Stops the reactor when standard input closes."""

        def connectionLost(self, reason: Any = None) -> None:
            reactor.stop()

    StandardIO(StopOnEof())
    print(json.dumps([int(port.getHost().port) for port in ports]), flush=True)
    reactor.run()


# --- the client ---------------------------------------------------------------------------------------------------


class EchoLine:
    """A ``TransportAdapter`` that sends ``total`` bytes, and sets ``done`` to whether the echo matches.

    If ``version`` is set, it uses that version of smux with ``streams`` streams. ``half_close`` ends each stream after
    its data, which smux before 1.5.5x treats as a full close.
    """

    def __init__(self, total: int, version: int = 0, streams: int = 1, half_close: bool = True) -> None:
        self.half_close = half_close
        self.done: asyncio.Future[bool] = asyncio.get_running_loop().create_future()
        self.sent = random.Random(total).randbytes(total)
        self.echoes: dict[int, bytearray] = {}
        self.transport: Any = None
        self.mux = smux.Smux(True, version) if version else None
        self.count = streams if version else 1

    def opened(self, transport: Any) -> None:
        self.transport = transport
        if self.mux is None:
            self.echoes[0] = bytearray()
            transport.write(self.sent)
            return
        for _ in range(self.count):
            sid = self.mux.open()
            self.echoes[sid] = bytearray()
            self.mux.send(sid, self.sent)
            if self.half_close:
                self.mux.finish(sid)
        self.flush()

    def flush(self) -> None:
        assert self.mux is not None
        output = self.mux.output
        self.mux.output = []
        if output:
            self.transport.write(b"".join(output))

    def received(self, data: bytes) -> None:
        if self.mux is None:
            self.echoes[0] += data
        else:
            for what, sid, piece in self.mux.input(data):
                if what == smux.DATA:
                    self.echoes[sid] += piece
                    self.mux.consumed(sid, len(piece))
            self.flush()
        if all(len(echo) >= len(self.sent) for echo in self.echoes.values()) and not self.done.done():
            self.done.set_result(all(echo == self.sent for echo in self.echoes.values()))

    def reached(self) -> None:
        pass

    def writable(self, yes: bool) -> None:
        pass

    def lost(self, reason: str) -> None:
        if not self.done.done():
            self.done.set_result(False)


class _Socket(asyncio.DatagramProtocol):
    def __init__(self, make: Callable[[Any], KcpConnection]) -> None:
        self.make = make

    def connection_made(self, transport: Any) -> None:
        transport.get_extra_info("socket").setsockopt(1, 8, DATAGRAM_BUFFER_BYTES)
        self.connection = self.make(transport)

    def datagram_received(self, data: bytes, addr: Any) -> None:
        self.connection.datagram(data)


async def echoed(port: int, settings: KcpSettings, line: EchoLine, loss: int = 0, timeout_s: float = 60.0) -> bool:
    """Return whether a loopback server echoes what relay's KCP client sends."""
    loop = asyncio.get_running_loop()
    runtime = AsyncioRuntime(loop, ClientOptions(kcp=settings))

    def make(transport: Any) -> KcpConnection:
        def send(datagrams: Sequence[bytes]) -> None:
            for datagram in datagrams:
                if random.randrange(100) >= loss:
                    transport.sendto(datagram)

        taken: Any = line
        connection = KcpConnection(settings, runtime, taken, send, transport.close)
        line.opened(connection)
        return connection

    _, protocol = await loop.create_datagram_endpoint(lambda: _Socket(make), remote_addr=("127.0.0.1", port))
    try:
        return await asyncio.wait_for(line.done, timeout_s)
    except TimeoutError:
        return False
    finally:
        protocol.connection.abort()


if __name__ == "__main__":
    main(sys.argv[1:])
