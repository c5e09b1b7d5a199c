"""What tests of registries and of services share."""

from __future__ import annotations

import socket
from collections.abc import Awaitable, Callable
from typing import Any

from twisted.protocols import tls
from twisted.web.resource import Resource
from twisted.web.server import Site

from relay.errors import Unavailable
from relay.test import reactor_fixture

LIMIT_S = 180.0


class Served(Resource):
    """Answers every request by a function."""

    isLeaf = True

    def __init__(self, answer: Callable[[Any], Any]) -> None:  # Any: a request; bytes, or that it is not done yet
        super().__init__()
        self._answer = answer

    def render(self, request: Any) -> Any:  # Any: as above
        """Whatever the method."""
        return self._answer(request)


class WithServers(reactor_fixture.ReactorTestCase):
    """With time for other processes."""

    def setUp(self) -> None:
        super().setUp()
        self.patch(reactor_fixture, "LIMIT_S", LIMIT_S)
        self.patch(tls, "_get_default_clock", lambda: self.reactor)  # TLS joins writes by the global reactor

    def site(self, answer: Callable[[Any], Any]) -> Site:  # Any: as above
        """A web server, for a port."""
        return Site(Served(answer), timeout=None, reactor=self.reactor)

    def closed_port(self) -> str:
        """An address of this test's own at which nobody listens."""
        held = socket.socket()
        self.addCleanup(held.close)
        held.bind(("127.0.0.1", 0))
        return f"127.0.0.1:{held.getsockname()[1]}"

    async def until(self, true: Callable[[], object]) -> None:
        """Wait."""
        while not true():
            await self.later(0.01)

    async def answered(self, ask: Callable[[], Awaitable[Any]]) -> Any:  # Any: what it gives
        """Asked until the registry is there."""
        until = self.reactor.seconds() + LIMIT_S / 2
        while True:
            try:
                return await ask()
            except Unavailable:
                if self.reactor.seconds() > until:
                    raise
                await self.later(0.05)
