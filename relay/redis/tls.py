"""Connects with TLS to Redis servers that a cluster announces by IP address.

Managed services have one certificate for the configured host name. Self-hosted clusters often have a certificate for
each address instead. Both are accepted.
"""

from __future__ import annotations

from typing import Any

from twisted.internet.defer import Deferred
from twisted.internet.endpoints import connectProtocol
from twisted.internet.interfaces import IHandshakeListener, IReactorTime, IStreamClientEndpoint
from twisted.internet.protocol import Protocol, connectionDone
from twisted.python.failure import Failure
from zope.interface import implementer


@implementer(IHandshakeListener)
class _HandshakeProbe(Protocol):
    """Reports whether the TLS handshake succeeds."""

    def __init__(self) -> None:
        self.succeeded: Deferred[bool] = Deferred()

    def handshakeCompleted(self) -> None:
        if not self.succeeded.called:
            self.succeeded.callback(True)

    def connectionLost(self, reason: Failure = connectionDone) -> None:
        if not self.succeeded.called:
            self.succeeded.callback(False)


@implementer(IStreamClientEndpoint)
class FallbackTlsEndpoint:
    """Connects through ``preferred`` if it accepts the server's certificate, or else through ``fallback``."""

    def __init__(
        self, preferred: IStreamClientEndpoint, fallback: IStreamClientEndpoint, clock: IReactorTime, timeout_s: float
    ) -> None:
        self._preferred = preferred
        self._fallback = fallback
        self._clock = clock
        self._timeout_s = timeout_s

    def connect(self, protocolFactory: Any) -> Deferred[Any]:  # noqa: N803 - Twisted's name
        """Try a handshake, and then connect."""
        return Deferred.fromCoroutine(self._connect(protocolFactory))

    async def _connect(self, factory: Any) -> Any:
        probe = await connectProtocol(self._preferred, _HandshakeProbe())
        try:
            is_accepted = await probe.succeeded.addTimeout(self._timeout_s, self._clock)
        finally:
            probe.transport.abortConnection()
        endpoint = self._preferred if is_accepted else self._fallback
        return await endpoint.connect(factory)
