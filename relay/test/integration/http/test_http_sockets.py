"""Tests for HTTP with a third-party client over real sockets: large bodies and rejection during an upload."""

from __future__ import annotations

import http.client
import io
import resource
from collections.abc import AsyncGenerator, Callable
from typing import Any, TypeVar

from twisted.internet import reactor as installed
from twisted.internet.defer import Deferred
from twisted.internet.task import deferLater
from twisted.internet.threads import deferToThread
from twisted.protocols.policies import WrappingFactory
from twisted.trial.unittest import TestCase

from relay.http.connection import HttpFactory
from relay.http.message import Request, Response, RouteLimits
from relay.http.site import Route, Site
from relay.util.timer_wheel import TimerWheel

reactor: Any = installed
T = TypeVar("T")
MIB = 1_048_576
LARGE = 64 * MIB
GROWTH_MAX = 24 * MIB
"""What a process may grow by while four times as much passes through it."""


async def count(request: Request) -> Response:
    """Answers with the size of the body."""
    size = 0
    async for piece in request:
        size += len(piece)
    return Response(b"%d" % size)


async def much(request: Request) -> Response:
    """Answers with as many bytes as the query says."""

    async def give() -> AsyncGenerator[bytes, None]:
        for _ in range(int(request.query) // MIB):
            yield b"x" * MIB

    return Response(give())


class SocketTests(TestCase):
    """One server, and Python's own client in a thread."""

    def setUp(self) -> None:
        wheel = TimerWheel(reactor)
        wheel.start()
        self.addCleanup(wheel.stop)
        large = RouteLimits(body_bytes_max=10**10, body_s=None)
        routes = Site([Route("PUT", "/", count, large), Route("GET", "/", much), Route("PUT", "/small", count)])
        self.factory: Any = WrappingFactory(HttpFactory(routes, reactor, wheel))
        self.port = reactor.listenTCP(0, self.factory, interface="127.0.0.1")
        self.addCleanup(self.port.stopListening)
        self.addCleanup(lambda: Deferred.fromCoroutine(self.settled()))

    async def settled(self) -> None:
        """When the server has noticed that its clients have gone."""
        while self.factory.protocols:
            await deferLater(reactor, 0.001)

    async def call(self, function: Callable[[http.client.HTTPConnection], T]) -> T:
        """What ``function`` returns, in a thread, with a connection."""

        def run() -> T:
            connection = http.client.HTTPConnection("127.0.0.1", self.port.getHost().port, timeout=60)
            try:
                return function(connection)
            finally:
                connection.close()

        return await deferToThread(run)

    async def test_large_bodies_stream_both_ways(self):
        """Bodies larger than any buffer pass both ways on one connection, and the node does not keep them."""

        def exchange(connection: http.client.HTTPConnection) -> tuple[bytes, int]:
            connection.request("PUT", "/", (b"x" * MIB for _ in range(LARGE // MIB)), encode_chunked=True)
            told = connection.getresponse().read()
            connection.request("GET", f"/?{LARGE}")
            answer = connection.getresponse()
            size = 0
            while piece := answer.read(MIB):
                size += len(piece)
            return told, size

        before = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * 1024
        self.assertEqual(await self.call(exchange), (b"%d" % LARGE, LARGE))
        self.assertLess(resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * 1024 - before, GROWTH_MAX)

    async def test_client_can_read_rejection_of_large_upload(self):
        """Who sends too much reads why: no reset overtakes the refusal."""

        def send(connection: http.client.HTTPConnection) -> int:
            connection.request("PUT", "/small", io.BytesIO(b"x" * 900_000), {"Content-Length": "900000"})
            return connection.getresponse().status

        for _ in range(5):
            self.assertEqual(await self.call(send), 413)
