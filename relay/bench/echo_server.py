"""Echo servers for benchmarks: a relay procedure, and a bare TCP echo server as a baseline.

The plugin ``relay.bench.echo_server:plugin`` provides the procedure ``bench.echo``. The bare server runs on Twisted's
``epoll`` reactor or relay's ``uv`` reactor::

    python -m relay.bench.echo_server REACTOR PORT
"""

from __future__ import annotations

import sys
from collections.abc import Iterable
from typing import Any


class Bench:
    """Defines the procedure ``bench.echo``, which is named after this class and its method."""

    def echo(self, body: bytes) -> bytes:
        """Return the request body unchanged."""
        return body


class EchoPlugin:
    """The plugin that registers ``bench.echo``."""

    name = "bench"

    def routes(self) -> Iterable[object]:
        """Return the handler objects to register."""
        return [Bench()]


plugin = EchoPlugin()


def serve(reactor_name: str, port: int) -> None:
    """Run a TCP echo server on a loopback port until the process is terminated."""
    from twisted.application.reactors import installReactor

    installReactor(reactor_name)
    from twisted.internet import protocol
    from twisted.internet import reactor as installed

    reactor: Any = installed
    factory: Any = protocol.Factory.forProtocol

    class Echo(protocol.Protocol):
        """Echoes each read with one write."""

        def dataReceived(self, data: bytes) -> None:
            """Write the data back."""
            assert self.transport is not None
            self.transport.write(data)

    reactor.listenTCP(port, factory(Echo), 4096, "127.0.0.1")
    reactor.run()


if __name__ == "__main__":
    serve(sys.argv[1], int(sys.argv[2]))
