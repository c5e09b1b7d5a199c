"""Connections to the core that do not come from a listener.

There are two kinds: virtual connections that represent remote Majula nodes, and links that relay dials itself.

A lost link to one of ``majula.peers`` is dialled again, with pauses that grow from 0.1 seconds to
``majula.idle_timeout_s``.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, Final, NamedTuple

from msgspec.structs import replace
from twisted.internet.error import ConnectionDone
from twisted.python.failure import Failure

from relay.client.protocol.reconnect import Address, parse
from relay.client.runtime import Runtime, Task, Transport
from relay.compat.majula.protocol.link import MajulaLinkProtocol
from relay.config._server_address import TlsParameters
from relay.config.majula import MajulaTls
from relay.dialects.base import DialectProtocol
from relay.errors import ConfigError
from relay.protocols.listener_context import ListenerContext, PendingConnection
from relay.protocols.peer import Peer
from relay.protocols.stream import DialectStreamProtocol
from relay.util.backoff import Backoff
from relay.util.client_tls import TlsContext

REDIAL_S_MIN: Final = 0.1
"""The first reconnect delay. It doubles after each failure, up to ``majula.idle_timeout_s``."""
KCP: Final = (("cipher", "null"), ("error_correction", "10/3"))
"""The KCP options that Majula's nodes use."""


def client_tls(options: MajulaTls) -> TlsContext:
    """Load the files of ``majula.tls``. Raises ``ConfigError`` if one is unusable."""
    try:
        return TlsContext(TlsParameters(ca=options.ca, certificate=options.certificate, key=options.key))
    except OSError as error:
        raise ConfigError(f"majula.tls: {error.filename}: {error.strerror}") from None
    except ValueError as error:
        raise ConfigError(f"majula.tls: cannot use the PEM files: {error}") from None


class NullTransport:
    """A transport that discards everything written to it.

    It connects the protocol adapter ``dialect`` to the core without using a socket. ``stream`` is the Twisted
    protocol of that connection.
    """

    def __init__(
        self, listener_context: ListenerContext, dialect: DialectProtocol, host: str = "", label: str = "majula"
    ) -> None:
        self._listener_context = listener_context
        self._host = host
        self._closed = False
        self._producer: Any = None
        peer = Peer(PendingConnection(listener_context, None, host), self, label, dialect)
        self.stream = DialectStreamProtocol(listener_context, peer, dialect)

    def start(self) -> None:
        """Open the connection to the core."""
        self._listener_context.add_connection(self._host)
        self.stream.makeConnection(self)

    def end(self, reason: str) -> None:
        """Report the connection as lost. Later calls do nothing."""
        if not self._closed:
            self._closed = True
            self.stream.connectionLost(Failure(ConnectionDone(reason)))

    def writable(self, is_writable: bool) -> None:
        """Resume or pause the producer as the underlying transport drains or fills."""
        if self._producer is None:
            return
        if is_writable:
            self._producer.resumeProducing()
        else:
            self._producer.pauseProducing()

    # --- StreamTransport --------------------------------------------------------------------------------------------

    def write(self, data: bytes) -> None:
        """Discard the data."""

    def loseConnection(self) -> None:
        """End the connection in the next reactor iteration."""
        self._listener_context.clock.callLater(0, self.end, "closed")

    def abortConnection(self) -> None:
        self.loseConnection()

    def registerProducer(self, producer: Any, streaming: bool) -> None:
        self._producer = producer

    def unregisterProducer(self) -> None:
        self._producer = None

    def pauseProducing(self) -> None:
        """Do nothing. The core buffers incoming messages, within its limits."""

    def resumeProducing(self) -> None:
        """Do nothing, because reading is never paused."""


class _DialledTransport(NullTransport):
    """The transport of a dialled link."""

    def __init__(
        self, listener_context: ListenerContext, link: MajulaLinkProtocol, address: Address, underlying: Transport
    ) -> None:
        self._underlying = underlying
        super().__init__(listener_context, link, address.host, address.scheme)

    def write(self, data: bytes) -> None:
        self._underlying.write(data)

    def loseConnection(self) -> None:
        self._underlying.close()

    def abortConnection(self) -> None:
        self._underlying.abort()


class _OpenLink(NamedTuple):
    protocol: MajulaLinkProtocol
    transport: _DialledTransport


class PeerDialer:
    """Keeps a link to one Majula peer open, reconnecting with backoff.

    It opens TCP, TLS or KCP connections with the ``Runtime`` class of relay's client library, and implements the
    callbacks that ``Runtime`` expects. If ``redials`` is false, it stops when its first attempt fails or its link is
    lost.
    """

    def __init__(
        self, listener_context: ListenerContext, runtime: Runtime, peer: str, timeout_s: float, redials: bool = True
    ) -> None:
        self._redials = redials
        self._listener_context = listener_context
        self._runtime = runtime
        self._address = replace(parse(peer), kcp=KCP)
        self._timeout_s = timeout_s
        self._backoff = Backoff(REDIAL_S_MIN, timeout_s)
        self._timer: Task | None = None
        self._attempt: Task | None = None
        self._connection: _OpenLink | None = None
        self.stopped = False

    def dial(self) -> None:
        """Start a connection attempt that times out after ``timeout_s``."""
        self._schedule(self._timeout_s, self._timed_out)
        # implements the same callbacks
        self._attempt = self._runtime.open(self._address, self)  # type: ignore[arg-type]

    def stop(self) -> None:
        """Stop dialling. An open link is left for the core to close."""
        self.stopped = True
        self._cancel_timer()
        if self._connection is None and self._attempt is not None:
            self._attempt.cancel()

    # --- callbacks for Runtime --------------------------------------------------------------------------------------

    def opened(self, transport: Transport, reached: bool = True) -> None:
        """Hand the new connection to the core, which enforces timeouts from here on."""
        self._cancel_timer()
        link = MajulaLinkProtocol(self._listener_context, dialled=True)
        self._connection = _OpenLink(link, _DialledTransport(self._listener_context, link, self._address, transport))
        self._connection.transport.start()

    def received(self, data: bytes) -> None:
        """Pass received bytes to the link."""
        if self._connection is not None:
            self._connection.transport.stream.dataReceived(data)

    def writable(self, is_writable: bool) -> None:
        """Apply the transport's backpressure to the link."""
        if self._connection is not None:
            self._connection.transport.writable(is_writable)

    def reached(self) -> None:
        """Do nothing, because a link counts as established only when Majula's register message arrives."""

    def told(self, places: Sequence[str] = ()) -> None:
        """Ignore alternative addresses and network hints."""

    def lost(self, reason: str) -> None:
        """Schedule a reconnect after a failed attempt or a lost link."""
        if self._connection is not None:
            link, transport = self._connection
            self._connection = None
            transport.end(reason)
            reason = str(link.failed or reason)
            if link.registered:
                self._backoff.reset()

        if self.stopped:
            return
        if not self._redials:
            self._listener_context.warn(str(self._address), f"no link to {self._address}: {reason}")
            self.stopped = True
            self._cancel_timer()
        else:
            self._listener_context.warn(str(self._address), f"no link to {self._address}, dialling again: {reason}")
            self._schedule(self._backoff.next_s(), self.dial)

    def _timed_out(self) -> None:
        assert self._attempt is not None
        self.lost("no connection in time (majula.idle_timeout_s)")
        self._attempt.cancel()

    def _schedule(self, delay_s: float, function: Callable[[], None]) -> None:
        self._cancel_timer()
        self._timer = self._runtime.call_at(self._runtime.now() + delay_s, function)

    def _cancel_timer(self) -> None:
        timer = self._timer
        self._timer = None
        if timer is not None:
            timer.cancel()
