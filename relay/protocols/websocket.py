"""WebSocket (RFC 6455) on a listener.

    RequestHead ─┬─ a typical request (``relay.wire.upgrade``) ──▶ WebSocket (``relay.wire.websocket``)
                 └─▶ AutobahnProtocol ─┬─ no extension ──────────▶ WebSocket
                                       └─ permessage-deflate ────▶ stays, and passes events to a WebSocket

Autobahn's protocol takes about 8 KB, 130 us per handshake and 15-30 us per message, so it handles only rare cases:
extensions, unusual requests and rejections. Switching to ``WebSocket`` drops all references to it, and passes on any
bytes that arrived with the handshake.

The subprotocol or the path selects the dialect (``relay.dialects.registry.SubprotocolSelector``). A client that offers
no known subprotocol is rejected, because the encodings cannot be distinguished later. Rejections are complete HTTP
responses with an explanation.

The close code is 1000 for ``normal``, and otherwise 4000 plus the close reason. A client's close code is echoed.
"""

from __future__ import annotations

from http import HTTPStatus
from typing import TYPE_CHECKING, Any, Final

import txaio
from autobahn.twisted.websocket import WebSocketServerFactory, WebSocketServerProtocol
from autobahn.websocket.compress import PerMessageDeflateOffer, PerMessageDeflateOfferAccept
from autobahn.websocket.types import ConnectionDeny
from twisted.logger import Logger
from twisted.python.failure import Failure

from relay.config.listener import Listener
from relay.core.fastpath import extension
from relay.core.sessions.outbox import CONTROL
from relay.dialects.registry import DialectSpec, SubprotocolSelector, on_websocket
from relay.dialects.relay_v1 import WebSocketBinary, WebSocketJson
from relay.errors import FrameTooLarge, RemoteProtocolError
from relay.http import origin
from relay.http.client_address import Headers
from relay.protocols.dialect_output import StreamOutput, WebSocketOutput
from relay.protocols.http.server import error_response
from relay.protocols.listener_context import ListenerContext, PendingConnection, pass_on
from relay.protocols.peer import Peer
from relay.protocols.stream import StreamProtocol
from relay.wire import kinds, upgrade, websocket
from relay.wire.handshake import Goodbye, write
from relay.wire.websocket import Event, WebSocketMachine, server_frame

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator

    from relay.dialects.base import DialectProtocol
    from relay.wire.contracts import BoundedDialect

log = Logger()

CODE_NORMAL: Final = 1000
GOING_AWAY: Final = 1001
PAGE_GONE: Final = write(kinds.GOODBYE, Goodbye(kinds.IDLE, text="its page was closed"))
"""The goodbye implied by a browser's ``GOING_AWAY``: the page is closed, so the session will not be resumed."""

WINDOW_BITS: Final = 12
MEMORY_LEVEL: Final = 5
"""These settings limit zlib to 32 KB and 11 KB per connection, instead of the default 256 KB and 40 KB."""


class WebSocketPeer(Peer):
    """A peer that ends its connection with a WebSocket close frame."""

    __slots__ = ()

    carrier = 0x10000

    def line(self, machine: DialectProtocol, whole: bool) -> StreamOutput:
        """Create an output that sends each of the dialect's writes as one message."""
        return WebSocketOutput(machine, self.outbox, websocket.TEXT if machine.text else websocket.BINARY, whole)

    def last_frame(self, reason: int, text: str) -> bytes:
        """Return the close frame for ``reason``."""
        if self.machine is not None:
            code = self.machine.close_code(reason)
        else:
            code = CODE_NORMAL if reason == kinds.NORMAL else kinds.WEBSOCKET_CLOSE_BASE + reason
        return server_frame(websocket.CLOSE, websocket.close_payload(code, text))

    def answer(self, payload: bytes) -> None:
        """Answer the client's close frame by echoing its code (RFC 6455 section 5.5.1)."""
        code, text = websocket.close_of(payload)
        frame = server_frame(websocket.CLOSE, payload[:2])
        self.end(f"the client closed: {code} {text}".rstrip(), frame, orderly=True)


class WebSocket(StreamProtocol):
    """An established WebSocket connection. ``opcode`` is the expected message type, TEXT or BINARY."""

    __slots__ = ("machine", "opcode")

    peer: WebSocketPeer
    laned = (WebSocketBinary, WebSocketJson)

    def __init__(
        self,
        listener_context: ListenerContext,
        peer: WebSocketPeer,
        dialect: BoundedDialect,
        opcode: int,
        machine: WebSocketMachine,
    ) -> None:
        super().__init__(listener_context, peer, dialect)
        self.opcode = opcode
        self.machine = machine

    def dataReceived(self, data: bytes) -> None:
        """Decode WebSocket frames and pass their messages to the core."""
        peer = self.peer
        if peer.ended:
            peer.forget(data)
            return
        machine = self.machine
        try:
            if self.lane is not None and (owed := machine.owed()) >= 0:
                if owed:
                    self.take(machine.receive(data[:owed]))
                    data = data[owed:]
                if self.lane is None or peer.ended:
                    return
                if machine.failed is None:
                    most = min(self.dialect.frame_bytes_max, machine.message_bytes_max)
                    at = extension.run(self.lane, self.connection, data, most, True)
                    if at == len(data) or peer.ended:
                        return
                    data = data[at:]
            if machine.failed is None:
                self.take(machine.receive(data))
            if machine.failed is not None:
                self.fail(machine.failed)
        except Exception:  # noqa: BLE001 - a bug must not reach the reactor
            self.broken()

    def take(self, events: Iterable[Event]) -> None:
        """Pass messages to the core, and answer ping and close frames."""
        peer = self.peer
        dialect = self.dialect
        for opcode, payload in events:
            # Fast path: a message.
            if opcode == self.opcode:
                for message in dialect.receive(payload):
                    self.receive(message)
                if dialect.failed is not None:
                    self.fail(dialect.failed)
            elif opcode == websocket.PING:
                peer.outbox.send(server_frame(websocket.PONG, payload), None, CONTROL)
            elif opcode == websocket.CLOSE:
                peer.answer(payload)
                if peer.machine is None and websocket.close_of(payload)[0] == GOING_AWAY:
                    self.receive(PAGE_GONE)
            elif opcode == websocket.PONG:
                if self.connection is not None:
                    self.connection.heard = True
                if peer.machine is not None:
                    peer.machine.ponged()
            else:
                kind = "text" if opcode == websocket.TEXT else "binary"
                self.fail(RemoteProtocolError(f"a {kind} message does not fit the subprotocol"))
            if peer.ended:
                return


class DialectWebSocket(WebSocket):
    """A ``WebSocket`` for third-party protocols. As in ``DialectStreamProtocol``, any input counts as a heartbeat."""

    __slots__ = ()

    def take(self, events: Iterable[Event]) -> None:
        if self.connection is not None:
            self.connection.heard = True
        super().take(events)


def _disabled_specs(listener: Listener) -> list[str]:
    """Return the names of the WebSocket protocols that the listener's settings turn off."""
    transports = listener.centrifuge.transports
    enabled = {
        "relay.binary": listener.websocket.native,
        "relay.json": listener.websocket.native,
        "centrifuge.json": "websocket" in transports,
        "centrifuge.protobuf": "websocket" in transports,
        "centrifuge.uni_websocket": "uni_websocket" in transports,
    }
    return [name for name, on in enabled.items() if not on]


def denied(
    arrival: PendingConnection, path: str, page: str, host: str, subprotocols: Iterable[str] = ()
) -> tuple[int, str] | None:
    """Check a request's path, Origin and Host. Return an HTTP status and message to reject it, or None."""
    options = arrival.listener_context.listener.websocket
    websockets = arrival.listener_context.websockets
    if websockets is None or not websockets.offers.serves(path, subprotocols):
        return 404, "this path does not accept WebSocket connections"
    if not origin.allows(options.origins, page, host):
        return 403, f"pages from {page} may not connect here; websocket.origins of the listener names those that may"
    return None


def located(arrival: PendingConnection, headers: Headers) -> tuple[int, str] | None:
    """Resolve the client's address.

    Return an HTTP status and message if a client behind a proxy is rejected, and None otherwise.

    A page that reaches this host through DNS rebinding may connect, but gets no session without a token. Accepting the
    connection lets the page see why it was rejected, because browsers hide the status of a failed upgrade.
    """
    client = arrival.listener_context.locality.client(arrival.host, headers, arrival.local)
    arrival.local = client.local
    if client.address != arrival.host and not arrival.speaks_for(client.address):
        return 403, f"{client.address} may not connect, or has too many connections"
    return None


def connection_of(
    arrival: PendingConnection, transport: Any, row: DialectSpec, write: Callable[[bytes], object] | None = None
) -> WebSocket:
    """Create the protocol for an established WebSocket. ``write``, if given, replaces ``transport.write``."""
    listener_context = arrival.listener_context
    assert row.messages is not None
    dialect = row.messages(listener_context)
    peer = WebSocketPeer(arrival, transport, "wss" if arrival.secure else "ws", dialect, write)
    machine = WebSocketMachine(True, listener_context.listener.websocket.message_bytes_max)
    kind = WebSocket if peer.machine is None else DialectWebSocket
    return kind(listener_context, peer, dialect, websocket.TEXT if row.text else websocket.BINARY, machine)


class AutobahnProtocol(WebSocketServerProtocol):  # type: ignore[misc]  # autobahn has no types
    """Uses Autobahn for the handshake, and for the whole connection if an extension is negotiated."""

    data: bytes
    transport: Any
    log = txaio.make_logger(level="none")  # a refused handshake is counted, not logged

    def __init__(self, arrival: PendingConnection) -> None:
        super().__init__()
        self.arrival = arrival
        self.listener_context = arrival.listener_context
        self.carried: WebSocket | None = None
        self.row: DialectSpec | None = None

    def onConnect(self, request: Any) -> str | None:
        """Check the path, origin and subprotocols. Raise ``ConnectionDeny`` with an HTTP status to reject them."""
        denial = denied(self.arrival, request.path, request.origin, request.headers.get("host", ""), request.protocols)
        if denial is not None:
            if self.listener_context.on_refused is not None and denial[0] == HTTPStatus.FORBIDDEN:
                self.listener_context.on_refused(self.arrival.host, request.origin or "", denial[1])
            raise ConnectionDeny(*denial)
        offers = self.factory.offers
        query = [f"{name}={value}" for name, values in request.params.items() for value in values]
        found = offers.choose(request.path, request.protocols, query)
        if found is None:
            raise ConnectionDeny(400, f"the subprotocol must be one of {', '.join(offers.subprotocols)}")
        headers = [(name.encode(), value.encode("latin-1")) for name, value in request.headers.items()]
        denial = located(self.arrival, headers)
        if denial is not None:
            raise ConnectionDeny(*denial)
        self.row, subprotocol = found
        return subprotocol or None

    def onOpen(self) -> None:
        """Hand the connection to a ``WebSocket`` after the handshake."""
        self.arrival.arrived()
        assert self.row is not None
        transport = self.transport
        carry = bool(self.websocket_extensions_in_use)
        write = self.write_frames if carry else None
        connection = connection_of(self.arrival, transport, self.row, write)
        if carry:
            self.carried = connection
            connection.makeConnection(transport)
            return
        data, self.data = self.data, b""
        self.transport = None
        self.factory.countConnections -= 1
        pass_on(transport, connection, data)

    def _parseExtensionsHeader(self, header: str, removeQuotes: bool = True) -> list[Any]:  # noqa: N802, N803
        """Drop the permessage-deflate offers that Autobahn cannot parse.

        Autobahn would reject the client, but RFC 7692 section 5 requires such offers to be declined.
        """
        offers = super()._parseExtensionsHeader(header, removeQuotes)
        return [each for each in offers if each[0] != PerMessageDeflateOffer.EXTENSION_NAME or _can_take(each[1])]

    # --- with an extension: Autobahn's events to the WebSocket, its frames to Autobahn ------------------------------

    def write_frames(self, data: bytes) -> None:
        """Send the outbox's joined frames through Autobahn, which compresses them."""
        for opcode, payload in frames_of(data):
            if opcode == websocket.CLOSE:
                self.sendCloseFrame(int.from_bytes(payload[:2]) if payload else None, payload[2:] or None)
            elif opcode == websocket.PONG:
                self.sendPong(payload)
            else:
                self.sendMessage(payload, opcode == websocket.BINARY)

    def event(self, opcode: int, payload: bytes) -> None:
        """Pass one event from the client to the ``WebSocket``."""
        carried = self.carried
        if carried is not None and not carried.peer.ended:
            try:
                carried.take(((opcode, payload),))
            except Exception:  # noqa: BLE001 - a bug must not reach the reactor
                carried.broken()

    def onMessage(self, payload: bytes, isBinary: bool) -> None:  # noqa: N803 - autobahn's name
        """Handle a message that Autobahn has decompressed and validated."""
        self.event(websocket.BINARY if isBinary else websocket.TEXT, payload)

    def onPing(self, payload: bytes) -> None:
        """Answer a ping through the outbox, which is bounded."""
        self.event(websocket.PING, payload)

    def onPong(self, payload: bytes) -> None:
        """Count a pong as a heartbeat."""
        self.event(websocket.PONG, payload)

    def onCloseFrame(self, code: int | None, reasonRaw: bytes | None) -> bool:  # noqa: N803 - autobahn's name
        """Validate and handle the client's close frame."""
        payload = b"" if code is None else code.to_bytes(2) + (reasonRaw or b"")
        try:
            number, _ = websocket.close_of(payload)
        except UnicodeDecodeError:
            self._fail_connection(websocket.INVALID_PAYLOAD, "the close reason is not UTF-8")
            return True
        if payload and number not in websocket.CLOSE_CODES and not 3000 <= number <= 4999:
            self._fail_connection(websocket.PROTOCOL_ERROR, f"the close code {number} is not allowed")
            return True
        self.event(websocket.CLOSE, payload)
        return True

    def _fail_connection(self, code: int = 1001, reason: str = "") -> None:
        # Autobahn calls this for every protocol violation. By default it would drop the client without a reason.
        carried = self.carried
        if carried is not None:
            too_big = code == websocket.MESSAGE_TOO_BIG
            carried.fail(FrameTooLarge(reason) if too_big else RemoteProtocolError(reason))

    # --- a handshake that is refused --------------------------------------------------------------------------------

    def sendHttpErrorResponse(
        self,
        code: int,
        reason: str,
        responseHeaders: Iterable[tuple[str, str]] | None = None,  # noqa: N803 - autobahn's name
    ) -> None:
        """Send a complete error response instead of only a status line."""
        self.listener_context.refused += 1
        if code == HTTPStatus.FORBIDDEN:
            self.listener_context.report("websocket", self.arrival.host, reason)
        headers = list(responseHeaders or ())
        if code == HTTPStatus.UPGRADE_REQUIRED:
            headers.append(("Upgrade", "websocket"))
        self.sendData(error_response(code, reason, headers))

    # --- IProtocol --------------------------------------------------------------------------------------------------

    def dataReceived(self, data: bytes) -> None:
        """Pass the handshake to Autobahn, and all later data too if an extension is in use."""
        carried = self.carried
        if carried is not None and carried.peer.ended:
            carried.peer.forget(data)
            return
        try:
            super().dataReceived(data)
        except Exception:  # noqa: BLE001 - input that Autobahn cannot parse is the client's fault
            if carried is not None:
                carried.broken()
            elif self.transport is not None:
                self.failHandshake("the request cannot be read")

    def connectionLost(self, reason: Failure) -> None:
        """Notify the ``WebSocket``, or release the connection if its handshake never completed."""
        super().connectionLost(reason)
        # Autobahn's fired Deferreds refer to this object. Break the cycle so that it is freed without the GC.
        self.is_closed = self.is_open = self.transport = None
        carried, self.carried = self.carried, None
        if carried is not None:
            carried.connectionLost(reason)
        else:
            self.arrival.arrived()
            self.listener_context.leave(self.arrival.host)


class AutobahnFactory(WebSocketServerFactory):  # type: ignore[misc]  # autobahn has no types
    """Opens one listener's WebSocket connections, and configures Autobahn from its settings."""

    noisy = False

    def __init__(self, listener_context: ListenerContext) -> None:
        super().__init__(server=None, reactor=listener_context.clock)
        self.listener_context = listener_context
        self._compression = self._star_origin = False
        self.configure()

    def configure(self) -> None:
        """Apply the listener's current settings to future connections."""
        listener = self.listener_context.listener
        options = listener.websocket
        self.offers = SubprotocolSelector(listener.protocols, options.path, _disabled_specs(listener))
        self.protocols = self.offers.subprotocols
        self._compression = options.compression
        self._star_origin = any(row.star_origin for row in on_websocket(listener.protocols))
        self.setProtocolOptions(
            versions=[13],
            webStatus=False,
            maxFramePayloadSize=options.message_bytes_max,
            maxMessagePayloadSize=options.message_bytes_max,
            failByDrop=True,
            # relay enforces the timeouts itself, and checks origins in onConnect.
            openHandshakeTimeout=0,
            closeHandshakeTimeout=0,
            allowNullOrigin=True,
            tcpNoDelay=self.listener_context.listener.nodelay,
            perMessageCompressionAccept=_deflate if options.compression else _no_extension,
        )
        # Autobahn would copy these settings to each connection and format them for an unused log line, which takes 0.3
        # ms of a 0.5 ms handshake. Class attributes avoid that.
        settings = {name: getattr(self, name) for name in WebSocketServerProtocol.CONFIG_ATTRS}
        plain = {name: staticmethod(value) if callable(value) else value for name, value in settings.items()}
        self._protocol = type("Opening", (AutobahnProtocol,), {**plain, "CONFIG_ATTRS": ()})

    def serve(
        self, arrival: PendingConnection, transport: Any, data: bytes, end: int
    ) -> bytes:
        """Handle the upgrade request in ``data[:end]``. The rest of ``data`` is passed to the WebSocket.

        Returns:
            An error response for the caller to send, or ``b""`` if the connection has been taken over.
        """
        if self._star_origin:
            head = upgrade.without_star_origin(data[:end])
            data, end = head + data[end:], len(head)
        # Fast path: a typical, permitted request. Autobahn handles everything else.
        request = upgrade.read(data[:end])
        if request is not None and not (request.deflate and self._compression):
            found = self.offers.choose(request.path, request.protocols, request.query)
            if found is not None and not denied(arrival, request.path, request.origin, request.host, request.protocols):
                denial = located(arrival, request.headers)
                if denial is not None:
                    arrival.listener_context.report("websocket", arrival.host, denial[1])
                    return error_response(*denial)
                row, subprotocol = found
                transport.write(upgrade.response(request, subprotocol))
                arrival.arrived()
                pass_on(transport, connection_of(arrival, transport, row), data[end:])
                return b""
        pass_on(transport, self.opening(arrival), data)
        return b""

    def opening(self, arrival: PendingConnection) -> AutobahnProtocol:
        """Create the Autobahn protocol for a connection's handshake."""
        protocol: AutobahnProtocol = self._protocol(arrival)
        protocol.factory = self
        return protocol


def _deflate(offers: Iterable[Any]) -> Any:
    for offer in offers:
        if isinstance(offer, PerMessageDeflateOffer):
            return PerMessageDeflateOfferAccept(
                offer,
                request_max_window_bits=WINDOW_BITS if offer.accept_max_window_bits else 0,
                window_bits=min(WINDOW_BITS, offer.request_max_window_bits or WINDOW_BITS),
                mem_level=MEMORY_LEVEL,
            )
    return None


def _can_take(parameters: dict[str, list[Any]]) -> bool:
    try:
        PerMessageDeflateOffer.parse(parameters)
    except Exception:  # noqa: BLE001 - Autobahn raises plain Exception
        return False
    return True


def _no_extension(offers: Iterable[Any]) -> None:
    return None


def frames_of(data: bytes) -> Iterator[Event]:
    """Split the output of ``server_frame`` into opcodes and payloads. ``data`` must contain only complete frames."""
    at = 0
    while at < len(data):
        opcode = data[at] & 0x0F
        length = data[at + 1]
        at += 2
        if length >= 126:
            size = 2 if length == 126 else 8
            length = int.from_bytes(data[at : at + size])
            at += size
        yield opcode, data[at : at + length]
        at += length
