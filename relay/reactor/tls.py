"""Implements ``startTLS`` on an open stream, using Twisted's TLS protocol.

After ``startTLS``, the application's writes must go through the TLS protocol, while the TLS protocol's writes must go
straight to the socket. Checking for this on every write would slow down plain streams. Instead, the stream's class is
swapped for a subclass that overrides the methods for writing, closing and registering producers. The TLS protocol's own
transport is a ``TlsBypass``, which calls the original methods.
"""
# ruff: noqa: N802, N803 - the names of methods and arguments are Twisted's

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING, Any, cast

from twisted.internet.interfaces import (
    IOpenSSLClientConnectionCreator,
    IOpenSSLServerConnectionCreator,
    IProducer,
    ISSLTransport,
)
from twisted.protocols.tls import TLSMemoryBIOFactory, TLSMemoryBIOProtocol
from zope.interface import implementer

from relay.reactor.iteration import IterationClock

if TYPE_CHECKING:
    from relay.reactor.stream import Stream


#: An object that creates TLS connections.
ContextFactory = IOpenSSLClientConnectionCreator | IOpenSSLServerConnectionCreator

_tls_classes: dict[type, type[Stream]] = {}  # by plain class


def start_tls(stream: Stream, context_factory: ContextFactory, is_client: bool) -> None:
    """Insert TLS between ``stream`` and its protocol, as either client or server."""
    producer = stream.producer
    streaming = stream.streamingProducer
    if producer is not None:
        stream.unregisterProducer()

    no_factory = cast(Any, None)  # the protocol already exists
    factory = TLSMemoryBIOFactory(context_factory, is_client, no_factory, clock=IterationClock(stream.turn))
    tls = factory.protocol(factory, stream.protocol, False)
    bypass = TlsBypass(stream, type(stream))
    stream.protocol = tls
    stream.__class__ = tls_class(type(stream))
    tls.makeConnection(bypass)

    if producer is not None:
        stream.registerProducer(producer, streaming)


class TlsMixin:
    """The stream methods that delegate to the TLS protocol after ``startTLS``."""

    __slots__ = ()

    TLS = True

    protocol: TLSMemoryBIOProtocol | None
    disconnecting: bool

    def write(self, data: bytes) -> None:
        """Encrypt and send ``data``."""
        if self.protocol is not None:
            self.protocol.write(data)

    def writeSequence(self, iovec: Iterable[bytes]) -> None:
        """Encrypt and send the pieces of ``iovec``."""
        if self.protocol is not None:
            self.protocol.writeSequence(iovec)

    def loseConnection(self, _connDone: object = None) -> None:
        """Send the buffered data, shut TLS down and close the connection."""
        if self.protocol is not None and not self.disconnecting:
            self.protocol.loseConnection()

    def registerProducer(self, producer: IProducer, streaming: bool) -> None:
        """Register ``producer`` with the TLS protocol."""
        if self.protocol is None:
            producer.stopProducing()
        else:
            self.protocol.registerProducer(producer, streaming)

    def unregisterProducer(self) -> None:
        """Unregister the producer from the TLS protocol."""
        if self.protocol is not None:
            self.protocol.unregisterProducer()

    def getHandle(self) -> Any:
        """Return the TLS connection object, or None after the connection is lost."""
        return None if self.protocol is None else self.protocol.getHandle()

    def getPeerCertificate(self) -> Any:
        """Return the peer's certificate, or None."""
        return None if self.protocol is None else self.protocol.getPeerCertificate()


def tls_class(plain_class: type[Stream]) -> type[Stream]:
    """Return the TLS subclass of a stream class. The two classes have the same memory layout."""
    if plain_class not in _tls_classes:
        subclass = type(
            f"{plain_class.__name__}OverTls", (TlsMixin, plain_class), {"__slots__": (), "__doc__": TlsMixin.__doc__}
        )
        _tls_classes[plain_class] = implementer(ISSLTransport)(subclass)
    return _tls_classes[plain_class]


class TlsBypass:
    """The TLS protocol's transport, which calls the stream's original, unencrypted methods."""

    def __init__(self, stream: Stream, plain: type[Stream]) -> None:
        self._stream = stream
        self._plain = plain

    def __getattr__(self, name: str) -> Any:
        return getattr(self._stream, name)

    def write(self, data: bytes) -> None:
        """Write ``data`` directly to the socket."""
        self._plain.write(self._stream, data)

    def writeSequence(self, iovec: Iterable[bytes]) -> None:
        """Write the pieces of ``iovec`` directly to the socket."""
        self._plain.writeSequence(self._stream, iovec)

    def loseConnection(self, _connDone: object = None) -> None:
        """Close the connection without a TLS shutdown."""
        self._plain.loseConnection(self._stream)

    def registerProducer(self, producer: IProducer, streaming: bool) -> None:
        """Register the TLS protocol's producer with the underlying stream."""
        self._plain.registerProducer(self._stream, producer, streaming)

    def unregisterProducer(self) -> None:
        """Unregister the TLS protocol's producer."""
        self._plain.unregisterProducer(self._stream)
