"""Admits new connections and detects their protocol from the first bytes.

``ProtocolDetectorFactory`` is the factory of a listener's port. It checks whether the client's address may connect, and
enforces the limits on the number and rate of connections. It then builds the first of several protocol objects that
serve the connection in turn. ``relay.protocols.listener_context`` has a diagram of these steps.
"""

from __future__ import annotations

from typing import Any, Final

from twisted.internet.address import UNIXAddress
from twisted.internet.interfaces import IAddress, IHandshakeListener, IProtocol, IProtocolFactory
from twisted.logger import Logger
from zope.interface import implementer

from relay.dialects.registry import GRPC, GRPC_FIRST, PROXY, SPECS_BY_NAME
from relay.protocols import sniff
from relay.protocols.disabled_protocols import report_stream
from relay.protocols.grpc_disabled import GrpcDisabledProtocol
from relay.protocols.hang_up import has_hung_up
from relay.protocols.http.server import REFUSED, RequestHead
from relay.protocols.listener_context import ListenerContext, PendingConnection, SetupProtocol, host_of, switch_protocol
from relay.protocols.peer import Peer
from relay.protocols.proxy_protocol import ProxyHeader
from relay.protocols.rejection import REJECTIONS_MAX, RejectionProtocol, help_for, http_redirect_or_error
from relay.protocols.secure import SecureHandshakeProtocol
from relay.protocols.stream import DialectStreamProtocol, StreamProtocol
from relay.protocols.stun.stream import StunStream
from relay.protocols.tls import common_name
from relay.protocols.tls_records import TlsProtocol
from relay.protocols.tls_turns import HandshakeInTurns, is_exchanging_keys
from relay.util.token_bucket import TokenBucket
from relay.wire import kinds
from relay.wire.contracts import BINARY_STREAM, BoundedDialect

log = Logger()

FULL: Final = "the node has reached its connection limit (limits.connections_max)"
ADDRESS_LIMIT_REACHED: Final = "this address has reached its connection limit (limits.connections_per_address_max)"
EXPLAINED: Final = (FULL, ADDRESS_LIMIT_REACHED)
"""The rejection messages that are sent to the client.

After any other kind of rejection, the connection is closed at once, because that is cheapest.
"""


@implementer(IHandshakeListener)
class ProtocolDetector(SetupProtocol):
    """Detects the protocol that a client speaks, and hands the connection to the handler for that protocol.

    On a TLS connection, a second detector then examines the decrypted data.
    """

    __slots__ = ()

    def connectionMade(self) -> None:
        """Hand the connection to its protocol immediately if no detection is needed.

        The clients of some protocols connect without sending anything, so there are no bytes to examine. Detection is
        skipped if such a protocol is the listener's only one. With TLS, ``handshakeCompleted`` hands the connection
        over instead.
        """
        super().connectionMade()
        if self.pending.listener_context.skips_detection and not self.pending.secure:
            self.dataReceived(b"")

    def handshakeCompleted(self) -> None:
        """Hand the connection to its protocol after the TLS handshake, if the listener needs no detection."""
        if self.pending.listener_context.skips_detection:
            self.dataReceived(b"")

    def process_buffer(self) -> None:
        """Hand the connection over as soon as enough bytes have arrived to identify its protocol."""
        pending = self.pending
        detected = sniff.sniff(self.data, pending.listener_context.allowed_first_protocols(pending.secure))
        if detected is None:
            return
        if detected == sniff.HTTP:
            self.data = self.data.lstrip(b"\r\n")  # Empty lines would be mistaken for the end of the headers.

        handoff = pending.listener_context.handoff
        should_hand_off = handoff is not None and handoff.should_hand_off(detected, self.data)
        if should_hand_off is None:
            return  # More bytes are needed to decide.

        data = self.data
        self.data = b""
        if handoff is not None and should_hand_off:
            pending.cancel_handshake_timeout()
            switch_protocol(self.transport, handoff.serve(pending), data)
            return

        if pending.secure and not pending.certificate and not pending.uses_secure_channel:
            pending.certificate = common_name(self.transport)
        self._dispatch(detected, data)

    def _dispatch(self, detected: str, data: bytes) -> None:
        """Pass the connection and its first bytes to the handler of the ``detected`` protocol."""
        pending = self.pending
        context = pending.listener_context
        spec = SPECS_BY_NAME.get(detected)
        if spec is not None:
            assert spec.stream is not None
            self._serve_dialect(spec.stream(context), data)
        elif detected == sniff.HTTP:
            switch_protocol(self.transport, RequestHead(pending), data)
        elif detected == PROXY:
            assert context.http is not None
            pending.cancel_handshake_timeout()
            switch_protocol(self.transport, context.http.serve(pending), data)
        elif detected == GRPC:
            assert context.grpc is not None
            context.grpc.serve_connection(pending, self.transport, data)
        elif detected == sniff.STUN:
            switch_protocol(self.transport, StunStream(pending), data)
        elif detected == sniff.TLS:
            self._start_tls_in_turn(data)
        elif detected == sniff.RELAY_TUNNEL:
            assert context.tunnel_handshake is not None
            switch_protocol(self.transport, context.tunnel_handshake(pending), data)
        elif detected == sniff.RELAY_SECURE:
            switch_protocol(self.transport, SecureHandshakeProtocol(pending, context.identity, ProtocolDetector), data)
        else:
            self._handle_unknown_protocol(data)

    def _handle_unknown_protocol(self, data: bytes) -> None:
        """Handle first bytes that match none of the listener's protocols.

        gRPC and HTTP clients are sent an explanation before the connection is closed. If the bytes look like text typed
        by a person, for example in telnet, a line of help is sent and the person may try once more.
        """
        report_stream(self.pending, data)
        if data.startswith(GRPC_FIRST):
            switch_protocol(self.transport, GrpcDisabledProtocol(self.pending), data)
            return

        http_response = http_redirect_or_error(self.pending, data)
        if http_response:
            self.transport.write(http_response)
        elif not self.pending.help_sent and self.pending.listener_context.detectable:
            help_line = help_for(self.pending, data)
            if help_line:
                self.pending.help_sent = True
                self.transport.write(help_line)
                return
        self.drop()

    def _serve_dialect(self, dialect: BoundedDialect, data: bytes) -> None:
        pending = self.pending
        pending.cancel_handshake_timeout()
        peer = Peer(pending, self.transport, pending.label, dialect)
        if dialect.encoding == BINARY_STREAM:
            # Out-of-band messages use the binary encoding.
            peer.loose, peer.apart = getattr(self.transport, "carries_apart", (None, 0))

        protocol_class: Any = StreamProtocol if peer.machine is None else DialectStreamProtocol
        if peer.machine is not None and hasattr(self.transport, "setTcpKeepAlive"):
            # Clients of other protocols may stay silent forever. TCP keepalive eventually detects dead ones.
            self.transport.setTcpKeepAlive(True)
        protocol = protocol_class(pending.listener_context, peer, dialect)
        protocol.enable_turns()
        switch_protocol(self.transport, protocol, data)

    def _start_tls_in_turn(self, data: bytes) -> None:
        """Start the handshake when the reactor has time to finish it, unless the client has given up by then."""
        transport = self.transport
        if not getattr(transport, "takes_turns", False) or transport.turn.can_start_setup():
            self._start_tls(data)
            return

        def start() -> None:
            if has_hung_up(transport):
                transport.abortConnection()
            else:
                # The client is not to blame for the wait.
                self.pending.cancel_handshake_timeout()
                self.pending.start_handshake_timeout(transport)
                transport.resumeProducing()
                self._start_tls(data)

        transport.pauseProducing()
        transport.turn.postpone_setup(start)

    def _start_tls(self, data: bytes) -> None:
        tls = self.pending.listener_context.tls
        assert tls is not None
        self.pending.secure = True
        transport = self.transport
        takes_turns = getattr(transport, "takes_turns", False)
        if takes_turns and self.pending.listener_context.are_logins_backed_up():
            # Clients that wait before their handshake cost little. If they give up after it, they need another.
            transport.turn.pause_setups()

        protocol = TlsProtocol(tls, ProtocolDetector(self.pending))
        switch_protocol(transport, protocol, data)
        if takes_turns and not transport.disconnected and is_exchanging_keys(protocol):
            switch_protocol(transport, HandshakeInTurns(protocol))


@implementer(IProtocolFactory)
class ProtocolDetectorFactory:
    """Admits the connections of one listener.

    While ``accepting`` is False, for example during shutdown, new connections are closed immediately.
    """

    noisy = False

    def __init__(self, listener_context: ListenerContext) -> None:
        self.listener_context = listener_context
        self.accepting = True
        self._accept_bucket: TokenBucket | None = None

    def reset_accept_rate(self) -> None:
        """Apply the configured limit on new connections per second. A full second's allowance may be used at once."""
        rate = self.listener_context.limits.accepts_per_s_max / self.listener_context.process_count
        self._accept_bucket = TokenBucket(rate, rate, self.listener_context.clock.seconds())

    def admits(self, host: str) -> bool:
        """Return whether ``host`` may open another connection, logging the reason if not."""
        refusal = self.check_admission(host)
        if refusal is None:
            return True

        _, text = refusal
        if text:
            self.listener_context.log_rejection(text, host, text)
        return False

    def check_admission(self, host: str) -> tuple[int, str] | None:
        """Return the close reason and message if ``host`` may not connect, or None if it may.

        An attempt counts towards ``limits.accepts_per_s_max`` only if it is within the limits on open connections.
        """
        listener_context = self.listener_context
        limits = listener_context.limits
        if not self.accepting:
            return kinds.UNAVAILABLE, ""
        if listener_context.open + listener_context.addresses.in_other_workers >= limits.connections_max:
            return kinds.LIMIT, FULL
        if not listener_context.is_proxy(host) and listener_context.is_at_address_limit(host):
            return kinds.LIMIT, ADDRESS_LIMIT_REACHED

        if self._accept_bucket is None:
            self.reset_accept_rate()
        assert self._accept_bucket is not None
        now = listener_context.clock.seconds()
        if self._accept_bucket.take(0, now) > 0:
            return kinds.RATE, "too many new connections in a second (limits.accepts_per_s_max)"
        self._accept_bucket.take(1, now)

        try:
            reason = listener_context.gate.admit(host, listener_context.name)
        except Exception:  # noqa: BLE001 - a bug in relay or a plugin must not reach the reactor
            log.failure("unexpected error in admission control")
            return kinds.INTERNAL, ""
        return (reason, REFUSED.get(reason, "")) if reason else None

    # --- IProtocolFactory -------------------------------------------------------------------------------------------

    def buildProtocol(self, addr: IAddress | None) -> IProtocol | None:
        """Return the first protocol for a connection from ``addr``, or None to close it at once."""
        listener_context = self.listener_context
        host = host_of(addr)
        refusal = self.check_admission(host)
        if refusal is not None:
            reason, text = refusal
            listener_context.refused += 1
            if text:
                listener_context.log_rejection(text, host, text)
            can_explain = (
                text in EXPLAINED
                and listener_context.rejections_open < REJECTIONS_MAX
                and listener_context.listener.transport == "stream"
            )
            if not can_explain:
                return None
            pending = PendingConnection(listener_context, addr, host, unix=isinstance(addr, UNIXAddress))
            pending.tracker = listener_context.open_connections
            return RejectionProtocol(pending, reason, text)

        pending = PendingConnection(listener_context, addr, host, unix=isinstance(addr, UNIXAddress))
        # A proxy's connection is not counted by address until its header names the client.
        pending.counted_host = "" if listener_context.is_proxy(host) else host
        listener_context.add_connection(pending.counted_host)
        pending.tracker = listener_context.open_connections
        if listener_context.listener.proxy_protocol:
            return ProxyHeader(pending, ProtocolDetector)
        return ProtocolDetector(pending)

    def doStart(self) -> None:
        """Do nothing when a port starts listening."""

    def doStop(self) -> None:
        """Do nothing when a port stops listening."""
