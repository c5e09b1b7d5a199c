"""Compares relay's HTTP server and TLS record path with Twisted's, and its WebSocket framing with Autobahn's.

Each case answers 128 bytes on an open connection in memory, so the figures leave out sockets and routing. The cases
take turns, and the median CPU time of each is printed.
"""

from __future__ import annotations

import contextlib
import ssl
import statistics
import tempfile
import time
from collections.abc import Callable
from functools import partial
from typing import Any, Final

from autobahn.twisted.websocket import WebSocketServerFactory, WebSocketServerProtocol
from twisted.internet.protocol import Factory
from twisted.internet.ssl import DefaultOpenSSLContextFactory
from twisted.internet.task import Clock
from twisted.internet.testing import StringTransport
from twisted.protocols.tls import TLSMemoryBIOFactory, TLSMemoryBIOProtocol
from twisted.protocols.wire import Echo
from twisted.web import server, static
from twisted.web.resource import Resource

from relay.bench.certificates import make_certificate
from relay.http.connection import HttpFactory
from relay.http.message import Response
from relay.http.request import Request
from relay.http.site import Route, Site
from relay.protocols.tls_records import TlsProtocol
from relay.util.timer_wheel import TimerWheel
from relay.wire.websocket import BINARY, WebSocketMachine, client_frame, server_frame

ROUNDS: Final = 9
EXCHANGES: Final = 2000
BODY: Final = b"x" * 128
FRAME: Final = client_frame(BINARY, BODY, b"mask")
REQUEST: Final = b"GET /page HTTP/1.1\r\nHost: localhost\r\nAccept: */*\r\n\r\n"
UPGRADE: Final = (
    b"GET / HTTP/1.1\r\nHost: localhost\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n"
    b"Sec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==\r\nSec-WebSocket-Version: 13\r\n\r\n"
)

Receiver = Callable[[bytes], object]


class AutobahnEcho(WebSocketServerProtocol):
    """Returns each message to its sender."""

    def onMessage(self, payload: bytes, is_binary: bool) -> None:
        """Send the message back."""
        self.sendMessage(payload, is_binary)


def connect(factory: Any, transport: StringTransport) -> Receiver:
    """Connect a protocol of ``factory`` to ``transport``, and return the function that takes its input."""
    protocol = factory.buildProtocol(transport.getPeer())
    protocol.makeConnection(transport)
    receive: Receiver = protocol.dataReceived
    return receive


def relay_http(transport: StringTransport) -> Receiver:
    """Serve the page with relay's server."""

    async def page(request: Request) -> Response:
        return Response(BODY, headers=[(b"Content-Type", b"text/plain")])

    clock = Clock()
    site = Site([Route("GET", "/page", page)])
    return connect(HttpFactory(site, clock, TimerWheel(clock)), transport)


def twisted_http(transport: StringTransport) -> Receiver:
    """Serve the page with twisted.web, without an access log or a timeout."""
    root = Resource()
    root.putChild(b"page", static.Data(BODY, "text/plain"))
    return connect(server.Site(root, timeout=None, reactor=Clock()), transport)


def relay_websocket(transport: StringTransport) -> Receiver:
    """Echo messages with relay's framing."""
    machine = WebSocketMachine(server=True, message_bytes_max=len(BODY))

    def receive(data: bytes) -> None:
        for opcode, payload in machine.receive(data):
            transport.write(server_frame(opcode, payload))

    return receive


def autobahn_websocket(transport: StringTransport) -> Receiver:
    """Echo messages with Autobahn."""
    factory = WebSocketServerFactory(reactor=Clock())
    factory.protocol = AutobahnEcho
    receive = connect(factory, transport)
    receive(UPGRADE)
    return receive


def measure_us(serve: Callable[[StringTransport], Receiver], data: bytes) -> float:
    """Return the CPU time of one exchange, in microseconds."""
    transport = StringTransport()
    receive = serve(transport)
    started = time.process_time()
    for _ in range(EXCHANGES):
        receive(data)
    elapsed_s = time.process_time() - started

    answers = transport.value().count(BODY)
    if answers != EXCHANGES:
        raise SystemExit(f"{serve.__name__} answered {answers} times instead of {EXCHANGES}")
    return elapsed_s / EXCHANGES * 1e6


def connect_tls(protocol: Any, transport: StringTransport) -> tuple[Receiver, ssl.SSLContext]:
    """Connect a TLS echo server to ``transport``. Return its input, and a context for a client that trusts it."""
    with tempfile.TemporaryDirectory() as directory:
        certificate, key = make_certificate(directory, "localhost")
        options: Any = DefaultOpenSSLContextFactory(key, certificate)
        client_context = ssl.create_default_context(cafile=certificate)
    factory = TLSMemoryBIOFactory(options, False, Factory.forProtocol(Echo), Clock())
    factory.protocol = protocol
    return connect(factory, transport), client_context


def measure_tls_us(protocol: Any) -> float:
    """Return the server's CPU time for one echo through the TLS class ``protocol``, in microseconds."""
    transport = StringTransport()
    receive, client_context = connect_tls(protocol, transport)
    incoming = ssl.MemoryBIO()
    outgoing = ssl.MemoryBIO()
    client = client_context.wrap_bio(incoming, outgoing, server_hostname="localhost")
    while client.version() is None:
        with contextlib.suppress(ssl.SSLWantReadError):
            client.do_handshake()
        receive(outgoing.read())
        incoming.write(transport.value())
        transport.clear()

    records = []
    for _ in range(EXCHANGES):
        client.write(BODY)
        records.append(outgoing.read())

    started = time.process_time()
    for record in records:
        receive(record)
    elapsed_s = time.process_time() - started

    incoming.write(transport.value())
    if any(client.read(len(BODY)) != BODY for _ in records):
        raise SystemExit(f"{protocol.__name__} did not echo every message")
    return elapsed_s / EXCHANGES * 1e6


def main() -> None:
    """Print the cost of each case."""
    cases = {
        "relay's HTTP": partial(measure_us, relay_http, REQUEST),
        "twisted.web": partial(measure_us, twisted_http, REQUEST),
        "relay's WebSocket": partial(measure_us, relay_websocket, FRAME),
        "Autobahn": partial(measure_us, autobahn_websocket, FRAME),
        "relay's TLS": partial(measure_tls_us, TlsProtocol),
        "Twisted's TLS": partial(measure_tls_us, TLSMemoryBIOProtocol),
    }
    rounds = [{name: measure() for name, measure in cases.items()} for _ in range(ROUNDS)]
    for name in cases:
        median_us = statistics.median(each[name] for each in rounds)
        print(f"{name:20}{median_us:6.1f} µs")


if __name__ == "__main__":
    main()
