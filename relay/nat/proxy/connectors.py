"""Ways to backends. All that the proxy needs of a backend is something that opens a stream of bytes to it."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final, Protocol, cast

import attrs
from twisted.internet import protocol as protocols
from twisted.internet.abstract import isIPAddress, isIPv6Address
from twisted.internet.defer import Deferred
from twisted.internet.endpoints import HostnameEndpoint, TCP4ClientEndpoint, TCP6ClientEndpoint, UNIXClientEndpoint
from twisted.internet.interfaces import IProtocol

from relay.config.addresses import host_and_port
from relay.http.message import HttpPeer

UNIX: Final = "unix:"
TUNNEL: Final = "tunnel:"
PROCEDURE: Final = "procedure:"


class Connector(Protocol):
    """Opens streams to one backend."""

    def open(self, protocol: IProtocol, client: HttpPeer) -> Deferred[Any]:
        """Connect ``protocol`` for a request of ``client``; fires after its ``makeConnection``, and may be cancelled.

        The transport writes, closes, aborts, pauses and takes a streaming producer. It never calls ``connectionLost``
        from inside of one of these.
        """


Seen = Callable[[str, str, int, float, str], object]
"""Hears of a request that has ended: method, target, status (0: none), seconds, the client's address."""


@attrs.frozen
class DynamicBackend:
    """A backend that another part of the node offers. ``name`` tells it from the others of its offer. ``shared`` False:
    each request has a stream of its own, because the stream says whose it is."""

    name: str
    opener: Connector
    weight: int = 1
    shared: bool = True
    seen: Seen | None = None


class SocketConnector:
    """An ``Connector`` for ``HOST:PORT`` and ``unix:PATH``; a name is resolved for each connection."""

    def __init__(self, reactor: Any, address: str) -> None:
        self._endpoint: Any
        if address.startswith(UNIX):
            self._endpoint = UNIXClientEndpoint(reactor, address.removeprefix(UNIX))
            return
        host, port = host_and_port(address)
        if isIPAddress(host):
            self._endpoint = TCP4ClientEndpoint(reactor, host, port)
        elif isIPv6Address(host):
            self._endpoint = TCP6ClientEndpoint(reactor, host, port)
        else:
            self._endpoint = HostnameEndpoint(reactor, host, port)

    def open(self, protocol: IProtocol, client: HttpPeer) -> Deferred[Any]:
        """As ``Connector``."""
        factory = protocols.Factory.forProtocol(lambda: cast(protocols.Protocol, protocol))
        factory.noisy = False
        opening: Deferred[Any] = self._endpoint.connect(factory)
        return opening
