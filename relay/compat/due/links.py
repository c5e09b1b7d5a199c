"""TCP links between the gates (gateways) and nodes of the "due" game server framework.

The frame format is in ``relay.compat.due.protocol.link``.

Each side opens its own connection for the requests that it sends. An incoming link starts with a handshake, and then
passes requests to a ``LinkHandler``. It is closed if the peer goes silent or sends an invalid frame. An outgoing link
connects when there is a first request to send. It expects a reply to its handshake, but not to its requests.

Nothing is retransmitted. Data queued for a link that fails is dropped, with a warning in the log.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final, Protocol

from twisted.internet import protocol
from twisted.internet.defer import Deferred
from twisted.internet.interfaces import IAddress, IDelayedCall, IReactorTime, IStreamClientEndpoint
from twisted.internet.task import LoopingCall
from twisted.logger import Logger
from twisted.python.failure import Failure

from relay.compat.due.protocol import link
from relay.compat.due.protocol.dialect import SILENT_INTERVALS_MAX
from relay.compat.due.protocol.link import LinkFrameDecoder, Request
from relay.config.due import DueCluster
from relay.errors import FrameTooLarge, Full, RemoteProtocolError, Unavailable
from relay.protocols.listener_context import host_of
from relay.util.addresses import NetworkFilter
from relay.util.log_throttle import LogThrottle, suppressed_suffix

log = Logger()

HANDSHAKE_SEQ: Final = 1
REPLY_BYTES_MAX: Final = 64
ID_CHARACTERS_MAX: Final = 255
RETRY_S: Final = 1.0
"""The delay before reconnecting to an unreachable peer.

Without a delay, every client frame would cause a new attempt.
"""
WARN_S: Final = 10.0


class LinkHandler(Protocol):
    """Handles the requests that arrive on incoming links."""

    def serve(self, source: IncomingLink, request: Request) -> None:
        """Run a request and reply with ``source.answer``."""

    def link_lost(self, source: IncomingLink) -> None:
        """Handle the loss of the last link from a due instance."""


class DueLinkFactory(protocol.ServerFactory):
    """Creates incoming links and holds the state that all links share.

    ``handshake`` is the handshake request with which this instance identifies itself.
    """

    noisy = False

    def __init__(
        self,
        section: DueCluster,
        handshake: Request,
        frame_bytes_max: int,
        clock: IReactorTime,
        get_handler: Callable[[], LinkHandler],
    ) -> None:
        self.section = section
        self.handshake = handshake
        self.frame_bytes_max = frame_bytes_max
        self.clock = clock
        self.get_handler = get_handler
        self.incoming: set[IncomingLink] = set()
        self._networks = NetworkFilter(section.allow)
        self._log_throttle = LogThrottle(clock, WARN_S)

    def warn(self, cause: str, text: str) -> None:
        """Log a warning, rate-limited per ``cause``."""
        others = self._log_throttle.check(cause)
        if others is not None:
            log.warn("due_cluster: {sentence}{others}", sentence=text, others=suppressed_suffix(others))

    # --- IProtocolFactory -------------------------------------------------------------------------------------------

    def buildProtocol(self, addr: IAddress | None) -> IncomingLink | None:
        """Create a link, or return None if the address is not allowed or the link limit is reached."""
        host = host_of(addr)
        if not self._networks.admits(host):
            self.warn("allow", f"{host} may not connect (due_cluster.allow)")
        elif len(self.incoming) >= self.section.links_max:
            self.warn("links", f"{host} is refused: {len(self.incoming)} links are open (due_cluster.links_max)")
        else:
            return IncomingLink(self, host)
        return None


class _Link(protocol.Protocol):
    """The base class of links. It decodes incoming frames, and limits the output buffered for a slow peer."""

    transport: Any

    def __init__(self, links: DueLinkFactory, name: str, frame_bytes_max: int) -> None:
        self._links = links
        self._name = name
        self._decoder = LinkFrameDecoder(frame_bytes_max, self.too_large)
        self._bytes_since_pause: int | None = None
        self._closed = False

    def write(self, frame: bytes) -> None:
        """Write a frame. Raise ``Full`` if too much data is already buffered."""
        if self._bytes_since_pause is not None:
            _check_capacity(self._links, self._name, self._bytes_since_pause + len(frame))
            self._bytes_since_pause += len(frame)
        self.transport.write(frame)

    def abort(self, reason: str) -> None:
        """Log the reason and close the link immediately."""
        self._closed = True
        self._links.warn(f"closed {self._name}", f"the link with {self._name} is closed: {reason}")
        self.transport.abortConnection()

    def frame_received(self, frame: bytes) -> None:
        """Handle one frame. Raise ``RemoteProtocolError`` if it is invalid."""
        raise NotImplementedError

    def too_large(self, error: FrameTooLarge) -> None:
        """Handle an oversized frame by raising ``error``.

        If a subclass returns instead of raising, the frame is skipped.
        """
        raise error

    # --- IProtocol, IPushProducer -----------------------------------------------------------------------------------

    def connectionMade(self) -> None:
        self.transport.setTcpNoDelay(True)
        self.transport.registerProducer(self, True)

    def dataReceived(self, data: bytes) -> None:
        if self._closed:
            return
        try:
            for frame in self._decoder.receive(data):
                self.frame_received(frame)
        except RemoteProtocolError as error:
            self.abort(str(error))

    def pauseProducing(self) -> None:
        if self._bytes_since_pause is None:
            self._bytes_since_pause = 0

    def resumeProducing(self) -> None:
        self._bytes_since_pause = None

    def stopProducing(self) -> None:
        """Do nothing, because ``connectionLost`` follows."""


class IncomingLink(_Link):
    """A link opened by another due instance. ``kind`` and ``id`` identify the instance after its handshake."""

    def __init__(self, links: DueLinkFactory, host: str) -> None:
        super().__init__(links, host, links.frame_bytes_max)
        self.kind = 0
        self.id = ""
        self._last_received_s = 0.0
        self._deadline: IDelayedCall | None = None

    def answer(self, request: Request, code: int, result: bytes = b"") -> None:
        """Reply to a request, if it expects a reply."""
        if request.seq and not self._closed:
            try:
                self.write(link.encode_reply(request, code, result))
            except Full as error:
                self.abort(str(error))

    def frame_received(self, frame: bytes) -> None:
        """Handle the handshake, or pass a later request to the handler."""
        request = link.read(frame)
        if self.id and request.route != link.HANDSHAKE:
            self._links.get_handler().serve(self, request)
        elif not self.id and request.route == link.HANDSHAKE and 0 < len(request.text) <= ID_CHARACTERS_MAX:
            self.kind = request.kind
            self.id = request.text
            self.answer(request, link.OK)
        else:
            raise RemoteProtocolError(f"a link begins with one handshake; an id has 1-{ID_CHARACTERS_MAX} characters")

    def too_large(self, error: FrameTooLarge) -> None:
        """Drop an oversized frame and keep the link open.

        Gates forward client frames of any size. All of a gate's clients share the link, so a single client must not be
        able to break the link.
        """
        if not self.id:
            raise error
        self._links.warn("large", f"a frame from {self.id!r} is dropped: {error}")

    def _check_alive(self) -> None:
        links = self._links
        remaining_s = self._last_received_s + links.section.heartbeat_s * SILENT_INTERVALS_MAX - links.clock.seconds()
        if not self.id:
            self.abort("no handshake in time (due_cluster.connect_s)")
        elif remaining_s <= 0:
            self.abort("it is silent (due_cluster.heartbeat_s)")
        else:
            self._deadline = links.clock.callLater(remaining_s, self._check_alive)

    # --- IProtocol --------------------------------------------------------------------------------------------------

    def connectionMade(self) -> None:
        """Wait for the handshake."""
        super().connectionMade()
        self._links.incoming.add(self)
        self._deadline = self._links.clock.callLater(self._links.section.connect_s, self._check_alive)

    def dataReceived(self, data: bytes) -> None:
        """Treat any data as a heartbeat."""
        self._last_received_s = self._links.clock.seconds()
        super().dataReceived(data)

    def connectionLost(self, reason: Failure = protocol.connectionDone) -> None:
        """Unregister the link. If its due instance has no other link, notify the handler."""
        links = self._links
        self._closed = True
        links.incoming.discard(self)
        if self._deadline is not None and self._deadline.active():
            self._deadline.cancel()

        if self.id and not any((other.kind, other.id) == (self.kind, self.id) for other in links.incoming):
            links.get_handler().link_lost(self)


class OutgoingLink(protocol.Factory):
    """Sends requests to one due instance, over a single connection so that they stay in order."""

    noisy = False

    def __init__(self, links: DueLinkFactory, name: str, endpoint: IStreamClientEndpoint) -> None:
        self._links = links
        self._name = name
        self._endpoint = endpoint
        self._connecting: Deferred[Any] | None = None
        self._connection: _OutgoingProtocol | None = None
        self._unsent = bytearray()
        self._retry_at_s = 0.0

    def send(self, request: Request) -> None:
        """Send a request, connecting if needed. Raise ``Full`` or ``Unavailable`` if it cannot be queued."""
        frame = link.write(request)
        links = self._links
        if self._connection is not None:
            self._connection.write(frame)
            return

        if links.clock.seconds() < self._retry_at_s:
            raise Unavailable(f"{self._name} cannot be reached")
        _check_capacity(links, self._name, len(self._unsent) + len(frame))
        self._unsent += frame

        if self._connecting is None:
            connecting: Deferred[Any] = self._endpoint.connect(self)
            self._connecting = connecting
            connecting.addCallback(lambda connection: connection.handshake_done)
            connecting.addTimeout(links.section.connect_s, links.clock).addCallbacks(
                self._handshake_done, self._connect_failed
            )

    def close(self) -> None:
        """Close the link after flushing it, waiting at most ``connect_s``."""
        if self._connecting is not None:
            self._connecting.cancel()
        if self._connection is not None:
            self._connection.close()

    def _handshake_done(self, connection: _OutgoingProtocol) -> None:
        self._connecting = None
        self._connection = connection
        waiting = self._unsent
        self._unsent = bytearray()
        connection.transport.write(bytes(waiting))

    def _connect_failed(self, failure: Failure) -> None:
        reason = failure.getErrorMessage() or "no handshake in time (due_cluster.connect_s)"
        self._links.warn(f"lost {self._name}", f"{len(self._unsent)} bytes for {self._name} are lost: {reason}")
        self._connecting = None
        self._unsent = bytearray()
        self._retry_at_s = self._links.clock.seconds() + RETRY_S

    def _connection_lost(self, connection: _OutgoingProtocol) -> None:
        if self._connection is connection:
            self._connection = None

    # --- IProtocolFactory -------------------------------------------------------------------------------------------

    def buildProtocol(self, addr: IAddress | None) -> _OutgoingProtocol:
        return _OutgoingProtocol(self._links, self._name, self._connection_lost)


class _OutgoingProtocol(_Link):
    """The connection of an ``OutgoingLink``.

    ``handshake_done`` fires with this protocol once the peer has acknowledged the handshake.
    """

    def __init__(self, links: DueLinkFactory, name: str, lost: Callable[[_OutgoingProtocol], None]) -> None:
        super().__init__(links, name, REPLY_BYTES_MAX)
        self.handshake_done: Deferred[_OutgoingProtocol] = Deferred(lambda _: self.transport.abortConnection())
        self._on_lost = lost
        self._heartbeats = LoopingCall(self._send_heartbeat)
        self._heartbeats.clock = links.clock
        self._deadline: IDelayedCall | None = None

    def close(self) -> None:
        links = self._links
        self._deadline = links.clock.callLater(links.section.connect_s, self.transport.abortConnection)
        self.transport.unregisterProducer()
        self.transport.loseConnection()

    def frame_received(self, frame: bytes) -> None:
        if self.handshake_done.called or frame != link.encode_reply(self._links.handshake, link.OK):
            raise RemoteProtocolError("the peer did not respond as a due gate or node")
        self.handshake_done.callback(self)

    def _send_heartbeat(self) -> None:
        if self._bytes_since_pause is None:
            self.transport.write(link.HEARTBEAT)

    def connectionMade(self) -> None:
        super().connectionMade()
        self.transport.write(link.write(self._links.handshake))
        self._heartbeats.start(self._links.section.heartbeat_s, now=False)

    def connectionLost(self, reason: Failure = protocol.connectionDone) -> None:
        self._heartbeats.stop()
        if self._deadline is not None and self._deadline.active():
            self._deadline.cancel()
        self._on_lost(self)
        if not self.handshake_done.called:
            self.handshake_done.errback(reason)


def _check_capacity(links: DueLinkFactory, name: str, waiting_bytes: int) -> None:
    bytes_max = links.section.waiting_bytes_max
    if waiting_bytes > bytes_max:
        raise Full(f"more than {bytes_max} bytes are queued for {name} (due_cluster.waiting_bytes_max)")
