"""Connectors, which open a byte stream to a backend. Anything that can provide a stream can be a backend."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final, Protocol, cast

import attrs
from twisted.internet import protocol as protocols
from twisted.internet.defer import Deferred
from twisted.internet.interfaces import IProtocol

from relay.config._server_address import ServerAddress
from relay.config.addresses import host_and_port
from relay.http.message import HttpPeer
from relay.nat.proxy.passwords import PasswordGuard
from relay.util.addresses import NetworkFilter
from relay.util.dialer import dialer_for
from relay.util.reactor_interface import IReactor

UNIX: Final = "unix:"
TUNNEL: Final = "tunnel:"
PROCEDURE: Final = "procedure:"
MAJULA_NODE: Final = "majula://"
CONNECT_S_MAX: Final = 86_400
"""The dialer's time limit. It is long, since requests and health checks cancel an attempt after their own limits."""


class Connector(Protocol):
    """Opens streams to one backend."""

    def open(self, protocol: IProtocol, client: HttpPeer) -> Deferred[Any]:
        """Connect ``protocol`` to the backend, for a request from ``client``.

        Return a cancellable Deferred that fires after ``protocol.makeConnection`` has been called. The transport must
        support writing, closing, aborting, pausing and registering a streaming producer. None of those methods may call
        ``connectionLost`` synchronously.
        """


RequestObserver = Callable[[str, str, int, float, str], object]
"""A callback that is called after each request.

Its arguments are the method, the request target, the response status (0 if there was no response), the duration in
seconds and the client's address.
"""


@attrs.frozen
class DynamicBackend:
    """A backend together with its connector. Tunnels, for example, register such backends at run time.

    ``name`` is unique among the backends registered together.

    ``reuses_connections`` tells whether connections to the backend may be reused. It must be False if the backend is
    told the client's address only when a connection opens. Such a backend would attribute every request on a reused
    connection to the first client.

    ``guard`` checks the password of each request. It belongs to the backend, and not to a route, so that it applies in
    every pool that has the backend. So does ``networks``, which restricts the addresses of clients.
    """

    name: str
    connector: Connector
    weight: int = 1
    reuses_connections: bool = True
    on_request: RequestObserver | None = None
    guard: PasswordGuard | None = None
    networks: NetworkFilter | None = None


class SocketConnector:
    """A ``Connector`` for ``HOST:PORT`` and ``unix:PATH``. Host names are resolved for each connection."""

    def __init__(self, reactor: IReactor, address: str, timeout_s: float = CONNECT_S_MAX) -> None:
        if address.startswith(UNIX):
            server = ServerAddress(path=address.removeprefix(UNIX), timeout_s=timeout_s)
        else:
            server = ServerAddress(*host_and_port(address), timeout_s=timeout_s)
        self._endpoint = dialer_for(reactor, server)

    def open(self, protocol: IProtocol, client: HttpPeer) -> Deferred[Any]:
        """Connect ``protocol`` to the backend's address."""
        factory = protocols.Factory.forProtocol(lambda: cast(protocols.Protocol, protocol))
        factory.noisy = False
        opening: Deferred[Any] = self._endpoint.connect(factory)
        return opening
