"""Keeps one connection to each instance of a service, for protocols that multiplex their calls."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Container
from typing import Any

from twisted.internet import defer
from twisted.internet.defer import Deferred
from twisted.internet.endpoints import connectProtocol
from twisted.internet.protocol import Protocol

from relay import errors
from relay.config._server_address import ServerAddress
from relay.config.addresses import host_and_port
from relay.config.registry import OutsideService
from relay.util.client_tls import TlsContext
from relay.util.dialer import dialer_for
from relay.util.reactor_interface import IReactor


class InstanceConnection(Protocol, ABC):
    """A connection to one instance. It accepts calls before it is established.

    ``connectionLost`` must fail the outstanding calls. It is also called if connecting fails.

    Attributes:
        ending: Whether the connection has stopped accepting calls.
        connecting: The attempt to connect.
    """

    ending = False
    connecting: Deferred[Any] | None = None

    def end(self) -> None:
        """Close the connection once its calls have finished."""
        self.ending = True
        self._flush()

    @abstractmethod
    def _flush(self) -> None:
        """Write the waiting calls. If the connection is ending and has no calls left, close it."""


class MultiplexingClient[ConnectionT: InstanceConnection](ABC):
    """The part of a ``ServiceClient`` that opens, replaces and closes its connections."""

    def __init__(self, service: OutsideService, tls: TlsContext, reactor: IReactor) -> None:
        self._service = service
        self._tls = tls if service.tls else None
        self._reactor = reactor
        self._connections: dict[str, ConnectionT] = {}

    def retain(self, addresses: Container[str]) -> None:
        """Gracefully close the connections to all instances not in ``addresses``."""
        obsolete = [address for address in self._connections if address not in addresses]
        for address in obsolete:
            self._connections.pop(address).end()

    async def close(self) -> None:
        """Gracefully close all connections."""
        self.retain(())

    @abstractmethod
    def _create_connection(self) -> ConnectionT:
        """Return a protocol that is not connected yet."""

    async def _exchange(self, address: str, start_call: Callable[[ConnectionT], Deferred[bytes]]) -> bytes:
        """Start a call on the connection to ``address``, and return its response."""
        connection = self._connections.get(address)
        needs_connection = connection is None or connection.ending
        if connection is None or needs_connection:
            connection = self._connections[address] = self._create_connection()
        # The call comes first, because connecting can fail at once.
        response = start_call(connection).addTimeout(self._service.timeout_s, self._reactor)
        if needs_connection:
            endpoint = dialer_for(self._reactor, ServerAddress(*host_and_port(address)), self._tls)
            connecting = connection.connecting = connectProtocol(endpoint, connection)
            connecting.addErrback(connection.connectionLost)

        try:
            return await response
        except defer.TimeoutError:
            connection.end()  # the connection may have died silently
            raise errors.ProviderLost("the service has not answered in time") from None
