"""Tests for HTTP with a third-party client over real sockets: large bodies and rejection during an upload."""

from __future__ import annotations

import http.client
import io
import resource
from collections.abc import AsyncGenerator, Callable
from typing import Any, TypeVar

from twisted.internet import reactor as installed
from twisted.internet.defer import Deferred
from twisted.internet.threads import deferToThread
from twisted.protocols.policies import WrappingFactory
from twisted.trial.unittest import TestCase

from relay.http.connection import HttpFactory
from relay.http.message import Response, RouteLimits
from relay.http.request import Request
from relay.http.site import Route, Site
from relay.test.support.polling import until_twisted
from relay.util.timer_wheel import TimerWheel

reactor: Any = installed
T = TypeVar("T")
MIB = 1_048_576
LARGE = 64 * MIB
GROWTH_MAX = 24 * MIB
"""How much the process may grow while the large bodies pass through it."""


async def respond_with_body_size(request: Request) -> Response:
    size = 0
    async for piece in request:
        size += len(piece)
    return Response(b"%d" % size)


async def respond_with_large_body(request: Request) -> Response:
    """Respond with the number of bytes given in the query."""

    async def chunks() -> AsyncGenerator[bytes]:
        for _ in range(int(request.query) // MIB):
            yield b"x" * MIB

    return Response(chunks())


class SocketTests(TestCase):
    def setUp(self) -> None:
        wheel = TimerWheel(reactor)
        wheel.start()
        self.addCleanup(wheel.stop)
        large = RouteLimits(body_bytes_max=10**10, body_s=None)
        routes = Site(
            [
                Route("PUT", "/", respond_with_body_size, large),
                Route("GET", "/", respond_with_large_body),
                Route("PUT", "/small", respond_with_body_size),
            ]
        )
        self.factory: Any = WrappingFactory(HttpFactory(routes, reactor, wheel))
        self.port = reactor.listenTCP(0, self.factory, interface="127.0.0.1")
        self.addCleanup(self.port.stopListening)
        self.addCleanup(lambda: Deferred.fromCoroutine(self.wait_for_disconnects()))

    async def wait_for_disconnects(self) -> None:
        await until_twisted(reactor, lambda: not self.factory.protocols)

    async def call(self, function: Callable[[http.client.HTTPConnection], T]) -> T:
        """Call ``function`` with an HTTP connection in a thread, and return its result."""

        def run() -> T:
            connection = http.client.HTTPConnection("127.0.0.1", self.port.getHost().port, timeout=60)
            try:
                return function(connection)
            finally:
                connection.close()

        return await deferToThread(run)

    async def test_large_bodies_stream_both_ways(self):
        def exchange(connection: http.client.HTTPConnection) -> tuple[bytes, int]:
            connection.request("PUT", "/", (b"x" * MIB for _ in range(LARGE // MIB)), encode_chunked=True)
            uploaded = connection.getresponse().read()
            connection.request("GET", f"/?{LARGE}")
            answer = connection.getresponse()
            size = 0
            while piece := answer.read(MIB):
                size += len(piece)
            return uploaded, size

        before = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * 1024
        self.assertEqual(await self.call(exchange), (b"%d" % LARGE, LARGE))
        self.assertLess(resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * 1024 - before, GROWTH_MAX)

    async def test_client_can_read_rejection_of_large_upload(self):
        """A TCP reset must not overtake the response."""

        def send(connection: http.client.HTTPConnection) -> int:
            connection.request("PUT", "/small", io.BytesIO(b"x" * 900_000), {"Content-Length": "900000"})
            return connection.getresponse().status

        for _ in range(5):
            self.assertEqual(await self.call(send), 413)
